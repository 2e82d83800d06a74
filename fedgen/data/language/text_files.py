"""The settings `train` and `test` of the data sets of texts: reads their files, and divides their samples."""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated

import numpy as np
import torch
from pydantic import Field

from fedgen.basics.arrays import Array
from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset, Places
from fedgen.custom import objects
from fedgen.data.client_files import TEST, DataFile, FileSplit, Paths, SplitsByName, find_splits, find_test_files
from fedgen.data.dataset import Source
from fedgen.data.splitting.holdout import Share, draw_test_mask
from fedgen.data.targets import name_indices, owner_indices, owners_as_read
from fedgen.errors import ErrorCollector, SettingError
from fedgen.files.categories import natural_order
from fedgen.files.folders import RECEIVED
from fedgen.files.record_files import Placed, read_records
from fedgen.files.table import matching_name
from fedgen.files.text import encoded_as
from fedgen.settings.predicates import BANKING77_TEST, is_part_of_banking77
from fedgen.settings.text_encoding import TextEncoding

TRAIN = "data.dataset.train"

SUFFIXES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".xlsx", ".parquet", ".pq")
"""The files of a folder that are read."""

TEST_SHARE = 0.2
"""The fraction of the samples that is held out if there is no test file."""

FEWEST_REPEATED = 5
"""The number of records that two files must share for a warning."""

TrainFiles = Annotated[
    Paths,
    Field(description="file of texts; or one for each client, as a folder, a pattern, a list or a table by name"),
]
TestFiles = Annotated[
    Share | Paths,
    Field(description="files like `train`, or a fraction of its samples; auto: the test files among them, or 0.2"),
]


def records_of(file: DataFile, is_header: Callable[[Collection[str]], bool], legacy: bool = False) -> Iterator[Placed]:
    """Yield the records of a file or a data set, as `read_records` does."""
    if isinstance(file.source, Path):
        return read_records(file.source, is_header, legacy)
    rows = objects.get(file.source).rows()
    return ((f"{file.name}, row {number}", row) for number, row in enumerate(rows))


@dataclass(frozen=True)
class SampleFacts:
    """The owner str[s], the value of the partition's column str[s], and the split bool[s] of all samples."""

    owner: Array
    group: Array
    is_test: Array

    def select(self, samples: Array | Sequence[int]) -> SampleFacts:
        return SampleFacts(self.owner[samples], self.group[samples], self.is_test[samples])


@dataclass(frozen=True)
class TextFiles:
    """The files of a data set of texts.

    Attributes:
        train, test: The two splits. `test` has no files if the fraction `share` is held out instead.
        client: The column of owners, unless each file is one client.
        column: The column by which the samples are partitioned, or "".
        encoding: That of the files without a byte order mark, or None for UTF-8.
    """

    train: FileSplit
    test: FileSplit
    share: float | None
    client: str | None
    column: str
    encoding: str | None

    def decoding(self) -> AbstractContextManager[object]:
        """Return the context in which these files are read, also by a tokenizer that learns from them."""
        return encoded_as(self.encoding, [*self.train.paths, *self.test.paths])

    @property
    def name(self) -> str:
        """The name of the data set."""
        return "texts" if self.train.name == TRAIN else Path(self.train.name.removesuffix(".gz")).stem

    @property
    def has_owners(self) -> bool:
        return self.client is not None or bool(self.train.clients)

    def hold_out(self, facts: SampleFacts, originals: Array | None, labels: Array | None = None) -> SampleFacts:
        """Draw the test samples, if there are no test files. The split is stratified by labels[s], or else by owner."""
        if self.share is None:
            return facts
        strata = facts.owner if labels is None else labels
        is_test = draw_test_mask(self.share, strata, self.train.name, [facts.owner, facts.group], originals)
        return replace(facts, is_test=is_test)

    def annotate(self, dataset: Dataset, facts: SampleFacts, reading: int = 2) -> Dataset:
        """Give a data set the owners of its samples, the partition's column, and the places of held-out samples."""
        training, test = facts.select(~facts.is_test), facts.select(facts.is_test)
        clients, client = self.index_owners(training.owner, reading) if self.has_owners else ((), None)
        remarks = [*self.train.remarks, *self.test.remarks, *dataset.remarks]
        without_group = int((training.group == "").sum())
        has_column = without_group < len(training.group)
        if has_column and without_group:
            remarks.append(f"{without_group:,} training samples have no {self.column!r}, and form one category")
        return replace(
            dataset,
            client=client,
            clients=clients,
            test_owner=owner_indices(clients, test.owner) if clients and any(test.owner) else None,
            columns={self.column: training.group} if has_column else {},
            places=None if self.share is None else Places(np.flatnonzero(~facts.is_test), len(facts.is_test)),
            is_per_client=bool(self.train.clients),
            remarks=tuple(remarks),
            test_origin=self.test.describe_beside(self.train),
        )

    def index_owners(self, owners: Array, reading: int) -> tuple[tuple[str, ...], torch.Tensor]:
        """Return the clients' names, and the index int64[s] of each owner. Numbered files are ordered by value."""
        if not self.train.clients:
            names, indices = owners_as_read(reading, name_indices(owners), owners)
            assert indices is not None
            return names, indices
        names = tuple(sorted({*owners.tolist()}, key=natural_order))
        index_of = {name: index for index, name in enumerate(names)}
        return names, torch.tensor([index_of[owner] for owner in owners.tolist()])

    def note_repeated(self, records: Iterable[tuple[str, Hashable]]) -> tuple[str, ...]:
        """Warn if most of a client's file is also in another one. `records` are (owner, contents) of `train`."""
        first_owner: dict[Hashable, str] = {}
        sizes: Counter[str] = Counter()
        shared: Counter[tuple[str, str]] = Counter()
        for owner, contents in dict.fromkeys(records if self.train.clients else ()):
            sizes[owner] += 1
            if (other := first_owner.setdefault(contents, owner)) != owner:
                shared[other, owner] += 1
        for (one, other), count in shared.most_common(1):
            if count >= FEWEST_REPEATED and 2 * count > min(sizes[one], sizes[other]):
                return (
                    Topic.DUPLICATES.warning(
                        f"the files of the clients {one!r} and {other!r} have {count:,} records in common; if one is a "
                        f"copy or a merged file, leave it out of {TRAIN}, which may be a pattern"
                    ),
                )
        return ()


@dataclass(frozen=True, kw_only=True)
class TextSource(Source):
    """Base class of the data sets of texts."""

    train: TrainFiles = "banking77/train.csv"
    test: TestFiles = "auto"
    client: Annotated[str | None, Field(description="column that names the client of each training record")] = None
    encoding: TextEncoding = None
    splits_by_name: SplitsByName = True

    @property
    def simplifies_clients(self) -> bool:
        """See `ReadingRules.simplifies_text_clients`."""
        return True

    def count_clients(self, folder: Path) -> int:
        return len(self.find_files(folder).train.clients)

    def file_paths(self, folder: Path) -> list[Path]:
        files = self.find_files(folder)
        return [*files.train.paths, *files.test.paths]

    def names_owners(self, folder: Path) -> bool:
        return self.client is not None

    def count_owners(self, folder: Path) -> int:
        """Count without loading, which would need the tokenizer or the encoder."""
        files, column = self.find_files(folder), str(self.client)
        with files.decoding():
            records = (record for file in files.train.files for _, record in records_of(file, bool))
            owners = [str(record.get(matching_name(column, record), "")).strip() for record in records]
        return len(name_indices(np.array(owners))[0])

    def load_for(self, folder: Path, column: str) -> Dataset:
        return self.load(folder) if column in ("", "client") else self.load_with_column(folder, column)

    def load_with_column(self, folder: Path, column: str) -> Dataset:
        """Load the data set with this column of its files among `Dataset.columns`, if they have it."""
        return self.load(folder)

    def find_files(self, folder: Path, column: str = "") -> TextFiles:
        """Locate the files. Raises one SettingError for both splits."""
        for key, paths in ((TRAIN, self.train), (TEST, self.test)):
            if isinstance(paths, Mapping) and {"train", "test"} <= paths.keys():
                raise SettingError(
                    f"{key} has the keys 'train' and 'test', and each key is one client; give one split as {TRAIN}, "
                    f"and the other as {TEST}"
                )
        errors = ErrorCollector()
        # A worker may have received the coordinator's file for "auto", which `locate` then returns.
        needs_default = self.test == "auto" and (TEST, "auto") not in RECEIVED
        chosen = self.default_test(folder) if needs_default else self.test
        given = None if self.test == "auto" else FileSplit("the held-out texts")
        if not isinstance(chosen, float):
            with errors.collecting():
                given = find_test_files(folder, chosen, SUFFIXES, self.splits_by_name)
        find = partial(find_splits, by_name=self.splits_by_name, simplifies_clients=self.simplifies_clients)
        train, test = errors.also(lambda: find(folder, self.train, TRAIN, SUFFIXES, given))
        if train.clients and self.client is not None:
            remark = f"data.dataset.client = {self.client!r} is not used, as each file is one client"
            train = replace(train, remarks=(*train.remarks, remark))
        share = chosen if isinstance(chosen, float) and not test.files else None
        return TextFiles(train, test, share, None if train.clients else self.client, column, self.encoding)

    def default_test(self, folder: Path) -> float | str:
        """Return the test file that belongs to the default `train`, or a fraction for any other data."""
        return BANKING77_TEST if is_part_of_banking77(self.train) else TEST_SHARE
