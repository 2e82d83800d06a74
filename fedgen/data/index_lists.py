"""A partition from a file: lists of sample numbers."""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fedgen.contracts.dataset import Dataset, Places
from fedgen.data.partition import Labels, Ownership, Partition, Shard, Shards
from fedgen.data.targets import Reading
from fedgen.errors import SettingError
from fedgen.files.folders import OwnFile, locate
from fedgen.files.toml_json import read_json
from fedgen.parameters import Array
from fedgen.registry import register

KEY = "data.partition.path"


@register("partition", "file")
@dataclass(frozen=True, kw_only=True)
class IndexLists(Partition):
    """Every client holds the samples that a JSON file lists: [[0, 5, 7], [1, 2]], or {"a": [0, 5, 7], "b": [1, 2]}.

    Numbers count the samples of the data set's file from 0 on, whichever of them are for testing or validation; those
    are left out, and samples in no list stay unused.  Lists that name exactly all training samples, from 0 on without a
    gap, count these.

    Raises SettingError where the file holds anything else, or another number of lists than data.clients.
    """

    path: OwnFile = "partition.json"
    reading: Reading = 2

    def split(
        self,
        labels: Array,
        clients: int,
        generator: np.random.Generator,
        numbers: Labels | None = None,
        total: int | None = None,
        folder: Path = Path(),
        places: Places | None = None,
    ) -> Shards:
        path = locate(folder, self.path, KEY)
        numbers = np.arange(len(labels)) if numbers is None else numbers
        lists, counted = _read_indexed_lists(path, len(labels) if total is None else total, self._counting(places))
        if len(lists) != clients:
            raise SettingError(f"{KEY}: {path} has {len(lists)} lists; set data.clients = {len(lists)}")
        return [np.flatnonzero(np.isin(counted[numbers], samples)) for samples in lists.values()]

    def owned(self, dataset: Dataset, folder: Path) -> Ownership | None:
        lists, counted = _read_indexed_lists(
            locate(folder, self.path, KEY), len(dataset.y), self._counting(dataset.places)
        )
        owner = np.full(max(len(dataset.y), int(counted.max()) + 1), -1)
        for client, samples in enumerate(lists.values()):
            owner[samples[samples < len(owner)]] = client
        return Ownership(owner[counted], tuple(lists))

    def _counting(self, places: Places | None) -> Places | None:
        """Return the positions in the file, or None for reading 1, which counted only the training samples."""
        return None if self.reading == 1 else places


def packed_lists(shards: Sequence[Shard], owners: Sequence[str], places: Places | None) -> bytes:
    """Return the gzipped JSON file from which the partition "file" reproduces these shards and their owners."""
    lists = [(shard if places is None else places.numbers[shard]).tolist() for shard in shards]
    text = json.dumps(dict(zip(owners, lists, strict=True)) if owners else lists, separators=(",", ":"))
    return gzip.compress(text.encode(), compresslevel=3, mtime=0)


def _read_indexed_lists(path: Path, total: int, places: Places | None) -> tuple[dict[str, Shard], Shard]:
    """Return the lists, and the index by which they refer to each of the `total` training samples."""
    training = np.arange(total)
    lists = _lists(path, total if places is None else places.total)
    listed = np.sort(np.concatenate([*lists.values()]))
    return lists, training if places is None or np.array_equal(listed, training) else places.numbers


def _lists(path: Path, total: int) -> dict[str, Shard]:
    """Read {client name: sample indices}. Unnamed clients are named by their position."""
    try:
        lists: Any = read_json(path)
    except SettingError as error:
        raise SettingError(f"{KEY}: {error}") from error
    lists = lists if isinstance(lists, Mapping) else dict(enumerate(lists)) if isinstance(lists, list) else {}
    owner: dict[int, object] = {}
    for name, samples in lists.items():
        whole = isinstance(samples, list) and all(type(number) in (int, float) and not number % 1 for number in samples)
        if not samples or not whole:  # some programs write 3 as 3.0
            raise SettingError(
                f"{KEY}: {path}, client {name!r}: expected a list of sample numbers, got {samples!s:.40}"
            )
        for number in samples:
            if not 0 <= number < total:
                raise SettingError(
                    f"{KEY}: {path}, client {name!r}: sample {number} does not exist; the {total} samples are "
                    f"numbered from 0 to {total - 1}"
                )
            if number in owner:
                others = f"clients {owner[number]!r} and {name!r} both hold sample {number}"
                alone = f"client {name!r} lists sample {number} twice"
                raise SettingError(f"{KEY}: {path}: {alone if owner[number] == name else others}")
            owner[number] = name
    if not lists:
        raise SettingError(f"{KEY}: {path} holds no lists; expected one list of sample indices per client")
    return {str(name): np.array(samples, np.int64) for name, samples in lists.items()}
