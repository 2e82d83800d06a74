"""Reads new samples for a classifier or tagger that was trained on tokens which the user has made.

A *record* is what a tokenizer returns for one text: a mapping with "input_ids", and perhaps a mask and token types.
Every `InputForm` becomes integer samples x[s, t], or x[s, 2, t] if the token types stand below the tokens.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from fedgen.basics.arrays import Array
from fedgen.contracts.intake import RawSamples
from fedgen.contracts.text_model import TextModel
from fedgen.custom.device_transfer import to_host
from fedgen.data.embedded.embeddings import build_component
from fedgen.data.intake import ARRAYS, as_array, complete_samples, row_numbers, samples_in
from fedgen.data.language.texts import PretrainedTokenizer, TextInputReader
from fedgen.data.language.token_rows import (
    IDS,
    TYPES,
    count_trailing,
    is_token_record,
    marked_texts,
    padded_texts,
    unpadded_row,
)
from fedgen.errors import SettingError

TEXT_FILE_READING = 5
"""The version of `ReadingRules` by which a file of new texts is parsed.

Other readers take it from the settings of their data set of texts, which a model that was trained on tokens lacks.
Runs and exports store this value, which was the newest when the reader was added.
"""


class InputForm(Enum):
    """The forms in which a program can pass new samples."""

    RECORDS = auto()
    """One record for each sample, as in `[{"input_ids": [5, 6]}, {"input_ids": [7]}]`."""
    TEXT_PAIRS = auto()
    """Two texts for each sample, as in `[("A question?", "An answer.")]`."""
    ID_ROWS = auto()
    """A list or tuple of rows of token ids, which may differ in length, as in `[[5, 6], [7]]`."""
    TEXTS = auto()
    """One text, a list of texts, or a table with a column of texts. `TextInputReader` reads these."""
    ID_ARRAY = auto()
    """An array of token ids that is already padded, or the ids of a single sample."""


def recognise_form(data: Any) -> InputForm:
    """Return the form of some samples, which the first of them decides. There must be at least one.

    >>> [recognise_form(data).name for data in ([{"input_ids": [5]}], [("a", "b")], [[5, 6], [7]], ["a"], [5, 6])]
    ['RECORDS', 'TEXT_PAIRS', 'ID_ROWS', 'TEXTS', 'ID_ARRAY']
    """
    first = next(iter(data))
    if is_token_record(first):
        return InputForm.RECORDS
    if isinstance(first, Sequence) and not isinstance(first, str) and any(isinstance(item, str) for item in first):
        return InputForm.TEXT_PAIRS
    if isinstance(data, list | tuple) and np.ndim(to_host(first)) == 1:
        return InputForm.ID_ROWS
    # None is a missing text, and a mapping is a row of a table. A table of columns yields the name of its first one.
    if first is None or isinstance(first, str | Mapping):
        return InputForm.TEXTS
    return InputForm.ID_ARRAY


@dataclass(frozen=True)
class TokenInputReader(TextInputReader):
    """Reads records, arrays of token ids, and texts, which the model's tokenizer encodes with its defaults.

    Attributes:
        padding, padding_ends_texts, tokenizer, parameters: See `TextModel`.
        has_types: Whether the model was trained with token types.
        lists_tokens: Whether the predictions repeat the tokens, as they have one tag for each.
    """

    name: ClassVar[str] = "tokens of a tokenizer"

    padding: int = 0
    padding_ends_texts: bool = False
    tokenizer: str = ""
    parameters: Mapping[str, Any] = field(default_factory=dict)
    has_types: bool = False
    lists_tokens: bool = False

    @classmethod
    def for_model(cls, model: TextModel, has_types: bool, lists_tokens: bool) -> TokenInputReader:
        """Return the reader that pads and tokenises as this model does."""
        return cls(
            column="text",
            label="label",
            reading=TEXT_FILE_READING,
            padding=model.padding,
            padding_ends_texts=model.padding_ends_texts,
            tokenizer=model.tokenizer,
            parameters=model.tokenizer_parameters,
            has_types=has_types,
            lists_tokens=lists_tokens,
        )

    def built(self) -> PretrainedTokenizer:
        """Build the model's tokenizer. Raises SettingError if the model has none."""
        if not self.tokenizer:
            raise SettingError("the model has no tokenizer among its files; give token ids, or a tokenizer's records")
        tokenizer: PretrainedTokenizer = build_component("tokenizer", "model.name", self.tokenizer, self.parameters)
        return tokenizer

    def samples(self, texts: Sequence[str], folder: Path) -> Array:
        return self._tokenise(texts)

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        if path.suffix.lower() in ARRAYS:
            yield self.take(samples_in(path)[0], skip, folder)
        else:
            yield from map(self._with_tokens, super().read(path, skip, folder))

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        """Read samples in any `InputForm`, or the result of one call of a tokenizer."""
        if isinstance(data, Mapping) and IDS in data:
            data = _split_into_records(data)
        if not len(data):
            raise SettingError("there are no samples; give texts, token ids, or a tokenizer's records")

        match recognise_form(data):
            case InputForm.TEXTS:
                return self._with_tokens(super().take(data, skip, folder))
            case InputForm.TEXT_PAIRS:
                x = self._tokenise([tuple(pair) for pair in data])
            case InputForm.RECORDS:
                x = self._pad([to_host(record) for record in data])
            case InputForm.ID_ROWS:
                records = [{IDS: to_host(ids)} for ids in data]
                x = self._pad(records, minimum_width=max(len(ids) for ids in data))
            case InputForm.ID_ARRAY:
                x = np.atleast_2d(as_array(data))
        _check_token_ids(x)
        return self._with_tokens(complete_samples(x, {"row": row_numbers(len(x))}))

    def _tokenise(self, texts: Sequence[str | tuple[str, ...]]) -> Array:
        """Return the padded samples of texts or pairs of texts, which are cut to the length that the model takes."""
        encoded = self.built().backend(list(texts), truncation=True)
        return self._pad(_split_into_records(encoded))

    def _pad(self, records: Sequence[Mapping[str, Any]], minimum_width: int = 1) -> Array:
        """Return the samples of some records. Any padding that they have is replaced by padding on the right."""
        rows = [
            unpadded_row(record, f"record {number}", self.padding, self.padding_ends_texts)
            for number, record in enumerate(records, 1)
        ]
        texts = marked_texts([row.ids for row in rows], self.padding)
        width = max(minimum_width, *map(len, texts))
        rows_with_types = rows if self.has_types and TYPES in records[0] else ()
        return padded_texts(texts, width, self.padding, rows_with_types).numpy()

    def texts_in(self, x: Array) -> list[Array]:
        """Return the tokens of each sample of x[s, ...], without the padding."""
        rows = x[:, 0] if x.ndim == 3 else x
        texts = (row[: len(row) - count_trailing(row, self.padding)] for row in rows)
        # Where a text itself ends in the padding token, `marked_texts` has made that token negative.
        return [np.where(text < 0, self.padding, text) for text in texts]

    def _with_tokens(self, raw: RawSamples) -> RawSamples:
        """Add the column "tokens", which spells out each sample, if the predictions list the tokens."""
        if not (self.lists_tokens and self.tokenizer):
            return raw
        backend = self.built().backend
        tokens = [" ".join(map(str, backend.convert_ids_to_tokens(ids.tolist()))) for ids in self.texts_in(raw.x)]
        return replace(raw, beside={**raw.beside, "tokens": tokens})


def _split_into_records(columns: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the records of a tokenizer's result for one text, or for several."""
    ids = columns[IDS]
    is_one_text = len(ids) > 0 and np.ndim(to_host(ids[0])) == 0
    if is_one_text:
        return [columns]
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def _check_token_ids(x: Array) -> None:
    """Raise SettingError unless the samples are integers x[s, t] or x[s, 2, t]."""
    has_token_shape = x.ndim == 2 or (x.ndim == 3 and x.shape[1] == 2)
    if x.dtype.kind not in "iu" or not has_token_shape:
        raise SettingError(f"samples are {x.dtype}{[*x.shape]}; expected integer token ids [samples, tokens]")
