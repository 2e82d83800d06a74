"""Texts: data sets of labelled ones, tokenizers, and how new texts are read."""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, chain, compress, pairwise
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.basics.json_types import Json
from fedgen.basics.notes import Topic
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.intake import InputReader, RawSamples
from fedgen.contracts.targets import IGNORED, GivenLabels, TargetKind
from fedgen.data.class_labels import join_classes, warn_of_unrelated_classes, with_original_places
from fedgen.data.dataset import Source
from fedgen.data.embedded.embeddings import build_component
from fedgen.data.intake import ARRAYS, IMAGE_SUFFIXES, SKIP, TOGETHER, complete_samples, require_input, row_numbers
from fedgen.data.language.class_labels import declared_classes, number_declared, without_missing_labels
from fedgen.data.language.text_columns import TextColumns
from fedgen.data.language.text_files import TextFiles, TextSource
from fedgen.data.splitting.copies import find_originals, number_values
from fedgen.data.targets import checked_class_indices, labels_as_read
from fedgen.errors import SettingError
from fedgen.files.table import (
    are_numbers,
    number,
    place_of,
    placed_columns,
)
from fedgen.files.text import read_text
from fedgen.files.values import Frame
from fedgen.lazy_samples import padded_tokens
from fedgen.settings.label_column import ONE_COLUMN


class Tokenizer(ABC):
    """Base class of the "tokenizer" components. `padding` is the id of the padding token."""

    padding: int = 0

    @abstractmethod
    def names(self, folder: Path) -> tuple[str, ...]:
        """Return the vocabulary in id order. `folder` is the data directory."""

    @abstractmethod
    def encode(self, texts: Sequence[str], folder: Path) -> Iterator[list[int]]:
        """Yield the token ids of each text, including a final end token."""


class PretrainedTokenizer(Tokenizer):
    """The tokenizer of a Hugging Face model, which also joins sentence pairs, formats conversations and decodes."""

    @property
    @abstractmethod
    def home(self) -> str:
        """The folder of the model."""

    @property
    @abstractmethod
    def backend(self) -> Any:
        """The tokenizer object of transformers."""

    @property
    @abstractmethod
    def is_encoder_decoder(self) -> bool:
        """Whether the model reads the prompt with an encoder of its own."""


class LearnedTokenizer(ABC):
    """A tokenizer that is trained on files, and can be rebuilt without them."""

    @abstractmethod
    def learn(self, folder: Path) -> Json:
        """Return the trained state as JSON. `folder` is the data directory."""

    @abstractmethod
    def knowing(self, learned: Any) -> Tokenizer:
        """Return a tokenizer with this trained state."""


def pad_tokens(rows: Sequence[Sequence[int]], length: int, padding: int = 0) -> Tensor:
    """Pad rows of tokens to int64[s, length]. Longer rows keep their first tokens and their last one.

    >>> pad_tokens([[5, 6], [5, 6, 7, 8, 9]], 4)
    tensor([[5, 6, 0, 0],
            [5, 6, 7, 9]])
    """
    fitting = [row if len(row) <= length else [*row[: length - 1], row[-1]] for row in rows]
    return padded_tokens([fitting], [padding], length)


def padding_mask(tokens: Tensor, padding: int) -> Tensor:
    """Return the mask bool[s, t] of trailing padding. The same id may be an ordinary token elsewhere.

    >>> padding_mask(torch.tensor([[5, 0, 6, 0, 0]]), 0).tolist()
    [[False, False, False, True, True]]
    """
    return (tokens != padding).flip(1).cumsum(1).flip(1) == 0


def cut_remark(rows: Sequence[Sequence[int]], length: int, where: str, setting: str) -> tuple[str, ...]:
    """Return a remark if rows of the file `where` exceed `length`, which names the `setting` to raise.

    >>> cut_remark([[1] * 5, [1]], 4, "a.csv", "length")
    ('a.csv: 1 of 2 texts (50%) is longer than 4 tokens and cut, the longest has 5; raise length to read them whole',)
    """
    cut = [len(row) for row in rows if len(row) > length]
    if not cut:
        return ()
    return (
        Topic.UNUSED_DATA.warning(
            f"{where}: {len(cut):,} of {len(rows):,} texts ({len(cut) / len(rows):.0%}) "
            f"{'is' if len(cut) == 1 else 'are'} longer than {length} tokens and cut, the longest has {max(cut):,}; "
            f"raise {setting} to read them whole"
        ),
    )


def sequences(rows: Sequence[Sequence[int]], length: int) -> tuple[Tensor, Tensor]:
    """Concatenate rows and cut them into inputs and next-token targets int64[s, length], IGNORED at the end.

    >>> sequences([[1, 2, 3], [1, 4]], 3)
    (tensor([[1, 2, 3],
            [1, 4, 0]]), tensor([[   2,    3,    1],
            [   4, -100, -100]]))
    """
    joined = torch.tensor([*chain.from_iterable(rows)], dtype=torch.int64)
    count = -(-(len(joined) - 1) // length)
    x = torch.zeros(count * length, dtype=torch.int64)
    y = torch.full((count * length,), IGNORED)
    x[: len(joined)] = joined[: len(x)]
    y[: len(joined) - 1] = joined[1:]
    return x.view(-1, length), y.view(-1, length)


Texts = list[list[str]]
"""The columns of texts of one split: one, or two for sentence pairs."""


@dataclass(frozen=True, kw_only=True)
class Sentences(TextSource):
    """Base class of data sets of labelled sentences."""

    text: Annotated[str, Field(description="text column; without a header, its index from 0")] = "text"
    label: Annotated[str, ONE_COLUMN, Field(description="label column")] = "category"
    kind: Annotated[
        Literal["auto", "classes", "numbers"],
        Field(description="type of the labels; auto: numbers if model.loss is one of regression"),
    ] = "auto"
    reading: Annotated[
        Literal[1, 2, 3, 4, 5, 6],
        Field(description="version of the rules for reading samples; 1 to 5 reproduce older runs"),
    ] = 6

    @property
    def simplifies_clients(self) -> bool:
        return ReadingRules(self.reading).simplifies_text_clients

    @property
    def columns(self) -> list[str]:
        """The columns that make a sample and its target. Any after the first two hold further texts."""
        return [self.text, self.label]

    def for_regression(self) -> Source:
        return replace(self, kind="numbers") if self.kind == "auto" else self

    def has_numeric_targets(self, folder: Path) -> bool:
        return self.kind == "numbers"

    def dataset(self, folder: Path, name: str, encode: Callable[[list[str], list[str]], Sequence[Tensor]]) -> Dataset:
        """Build the data set from `encode(training texts, test texts)`. All file errors are reported together."""
        return self.encoded(self.find_files(folder), name, lambda training, test: encode(training[0], test[0]))

    def encoded(self, files: TextFiles, name: str, encode: Callable[[Texts, Texts], Sequence[Tensor]]) -> Dataset:
        """Build the data set like `dataset`, where `encode` gets all columns of texts of each split."""
        read = TextColumns.read(files, self.columns, self.reading, has_labels=True)

        # A file may declare its class names as a `ClassLabel` of Hugging Face, in which -1 marks a missing label.
        declared = [
            declared_classes(file, self.label, self.reading) for file in (*files.train.files, *files.test.files)
        ]
        follows_class_labels = any(declared) and ReadingRules(self.reading).follows_text_class_labels
        is_labelled = np.ones(0, np.bool_)
        if follows_class_labels:
            read, is_labelled = without_missing_labels(read, files, declared)
        texts, cells, *further_texts = read.cells

        # Files may number the same classes differently, so declared classes are joined by name.
        is_regression = self.kind == "numbers"
        class_names: Mapping[str, str] = {}
        remarks = read.remarks
        if any(declared) and not is_regression:
            by_file = [cells[start:end] for start, end in pairwise(accumulate(read.file_rows, initial=0))]
            cells, class_names = join_classes([*zip(by_file, declared, strict=True)])
            remarks += tuple(warn_of_unrelated_classes(declared))
        labels = np.array(cells)
        if is_regression and (wrong := next((cell for cell in cells if not number(cell)), None)) is not None:
            raise SettingError(
                f"column {self.label!r} has {wrong!r} for the text {texts[cells.index(wrong)]!r:.40}, and a "
                "regression needs numbers; correct it, name another column as data.dataset.label, or set "
                'data.dataset.kind = "classes"'
            )

        # If the test set is drawn, it is stratified by class, which a regression does not have.
        inputs = number_values(zip(texts, *further_texts, strict=True))
        facts = files.hold_out(read.facts, find_originals(lambda: inputs), None if is_regression else labels)
        splits = ~facts.is_test, facts.is_test

        classes: tuple[str, ...] = ()
        if is_regression:
            y, test_y = (torch.tensor([*map(float, labels[split])]) for split in splits)
        else:
            where = f"{files.train.name} with {files.test.name}"
            training, test = labels[splits[0]], labels[splits[1]]
            if follows_class_labels and {*cells} <= class_names.keys():
                of_training = declared[: len(files.train.files)]
                classes, y, test_y = number_declared(training, test, where, class_names, of_training)
            else:
                classes, y, test_y = self._number_classes(training, test, where)
            classes = tuple(class_names.get(number, number) for number in classes)

        text_columns = (texts, *further_texts)
        training_texts, test_texts = ([[*compress(column, split)] for column in text_columns] for split in splits)
        x, test_x = encode(training_texts, test_texts)

        kind: TargetKind = "numbers" if is_regression else "classes"
        inputs = np.concatenate([inputs[split] for split in splits])
        dataset = Dataset(name, x, y, test_x, test_y, classes, kind=kind, remarks=remarks, input_numbers=inputs)
        label_names = tuple(dict.fromkeys((*class_names.values(), *classes))) if follows_class_labels else ()
        dataset = replace(dataset, has_declared_order=bool(class_names), label_names=label_names)
        if is_regression and torch.equal(y, y.round()):  # such as ratings, which partitions by class can divide
            dataset = replace(dataset, given_labels=GivenLabels())
        return with_original_places(files.annotate(dataset, facts, self.reading), is_labelled)

    def _number_classes(self, training: Array, test: Array, where: str) -> tuple[tuple[str, ...], Tensor, Tensor]:
        """Return the names of the classes, and the class indices of both splits."""
        known = checked_class_indices(training, test, where, 'data.dataset.kind = "numbers" and a regression loss')
        classes, (y, test_y) = labels_as_read(self.reading, known, training, test)
        if not (ReadingRules(self.reading).sorts_text_labels_by_value and are_numbers(classes)):
            return classes, y, test_y
        order = sorted(range(len(classes)), key=lambda index: float(classes[index]))
        new_index = torch.tensor(order).argsort()
        return tuple(classes[index] for index in order), new_index[y], new_index[test_y]


PLAIN = (".txt", ".text")
"""Suffixes of files with one text a line."""


@dataclass(frozen=True)
class TextInputReader(InputReader):
    """Reads new texts from `column`, and their classes from `label`."""

    what: ClassVar[str] = "texts: a .csv, .tsv, .xlsx or .parquet file, or a .txt file with one a line"

    column: str
    label: str
    reading: int

    @property
    def target(self) -> str:
        return self.label

    @abstractmethod
    def samples(self, texts: Sequence[str], folder: Path) -> Array:
        """Convert texts to samples x[s, ...]."""

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        texts, labels, lines = self._texts(path, True)
        for first in range(0, len(texts), TOGETHER):
            block = slice(first, first + TOGETHER)
            places = [(path, line) for line in lines[block]]
            yield self._raw_samples(texts[block], places, skip, folder, self._beside(labels[block], len(places), first))

    def read_labelled(self, path: Path, folder: Path) -> Iterator[RawSamples]:
        texts, labels, _ = self._texts(path, False)
        for first in range(0, len(texts), TOGETHER):
            block = texts[first : first + TOGETHER]
            beside = self._beside(labels[first : first + TOGETHER], len(block), first)
            yield complete_samples(self.samples(block, folder), beside)

    def _beside(self, labels: Sequence[str], count: int, first: int) -> dict[str, Sequence[object]]:
        return {"row": row_numbers(count, first), **({self.label: labels} if labels else {})}

    def _texts(self, path: Path, blank_rows: bool) -> tuple[list[str], list[str], list[int]]:
        """Return a file's texts, their labels if it has any, and their line numbers."""
        if require_input(path, self.what, (*IMAGE_SUFFIXES, *ARRAYS)).suffix.lower() in PLAIN:
            content = re.sub("(?<!\r)\r++\n|\r", "\n", read_text(path).content)
            numbered_lines = [*enumerate(content.rstrip().split("\n"), 1)]
            if not content.strip():
                raise SettingError(f"{path} is empty; expected one text per line")
            used_lines = [(line, text) for line, text in numbered_lines if blank_rows or text.strip()]
            return [text for _, text in used_lines], [], [line for line, _ in used_lines]
        try:
            (texts, labels), lines = placed_columns(path, [self.column, self.label], self.reading, blank_rows)
            return texts, labels, lines
        except SettingError:  # new texts need no labels
            (texts,), lines = placed_columns(path, [self.column], self.reading, blank_rows)
            return texts, [], lines

    def _raw_samples(
        self,
        texts: Sequence[str],
        places: Sequence[tuple[Path, int]],
        skip: bool,
        folder: Path,
        beside: Mapping[str, Sequence[object]],
    ) -> RawSamples:
        blank = np.array([not text.strip() for text in texts])
        if blank.any() and not skip:
            raise SettingError(f"{place_of(*places[int(blank.argmax())])}: the text is empty; fill it, {SKIP}")
        filled = [text if text.strip() else "-" for text in texts]  # which an encoder can take
        return RawSamples(self.samples(filled, folder), beside, blank, places=places)

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        data = self._column(data)
        texts = [data] if isinstance(data, str) else [*data]
        texts = ["" if text is None or text != text else text for text in texts]  # as data frames have them
        if not texts or not all(isinstance(text, str) for text in texts):
            raise SettingError("the model takes texts; give a list of them, or a file")
        rows = row_numbers(len(texts))
        return self._raw_samples(texts, [(Path("data"), row) for row in rows], skip, folder, {"row": rows})

    def _column(self, data: Any) -> Any:
        """Extract the texts of a frame, of {column: values} or of rows {column: value}; pass anything else through."""
        rows = isinstance(data, Sequence) and any(isinstance(row, Mapping) for row in data)
        if not rows and not isinstance(data, Mapping | Frame):
            return data
        if not all(self.column in each for each in (data if rows else [data])):
            raise SettingError(f"the data have no column {self.column!r}, whose texts the model takes; name it so")
        return [row[self.column] for row in data] if rows else data[self.column]


@dataclass(frozen=True)
class Embedded(TextInputReader):
    """Embeds new texts as the data set "text" did, and multiplies the embeddings by `factor`."""

    name: ClassVar[str] = "embedded texts"

    encoder: str
    factor: float
    parameters: Mapping[str, Any] = field(default_factory=dict)

    def samples(self, texts: Sequence[str], folder: Path) -> Array:
        encoder = build_component("text_encoder", "data.dataset.encoder", self.encoder, self.parameters)
        with torch.no_grad():
            embeddings: Array = self.factor * torch.as_tensor(encoder.encode(texts)).float().numpy()
        return embeddings


@dataclass(frozen=True)
class Tokens(TextInputReader):
    """Tokenises new texts as the data set "tokenised" did. `learned` is the state of a `LearnedTokenizer`."""

    name: ClassVar[str] = "tokens of texts"

    tokenizer: str
    length: int
    padding: int = 0
    parameters: Mapping[str, Any] = field(default_factory=dict)
    learned: Any = None

    def built(self) -> Tokenizer:
        tokenizer: Tokenizer = build_component("tokenizer", "data.dataset.tokenizer", self.tokenizer, self.parameters)
        if self.learned is not None and isinstance(tokenizer, LearnedTokenizer):
            return tokenizer.knowing(self.learned)
        return tokenizer

    def samples(self, texts: Sequence[str], folder: Path) -> Array:
        rows = [*self.built().encode(texts, folder)]
        tokens: Array = pad_tokens(rows, self.length, self.padding).numpy()
        return tokens.astype(np.int64)
