"""Reads new samples for a classifier or tagger that was trained on tokens which the user has made."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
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
    marked_texts,
    padded_texts,
    unpadded_row,
)
from fedgen.errors import SettingError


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
        return cls(
            column="text",
            label="label",
            reading=5,
            padding=model.padding,
            padding_ends_texts=model.padding_ends_texts,
            tokenizer=model.tokenizer,
            parameters=model.tokenizer_parameters,
            has_types=has_types,
            lists_tokens=lists_tokens,
        )

    def built(self) -> PretrainedTokenizer:
        if not self.tokenizer:
            raise SettingError("the model has no tokenizer among its files; give token ids, or a tokenizer's records")
        tokenizer: PretrainedTokenizer = build_component("tokenizer", "model.name", self.tokenizer, self.parameters)
        return tokenizer

    def samples(self, texts: Sequence[str], folder: Path) -> Array:
        return self._pad(_records_in(self.built().backend([*texts], truncation=True)))

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        if path.suffix.lower() in ARRAYS:
            yield self.take(samples_in(path)[0], skip, folder)
        else:
            yield from map(self._with_tokens, super().read(path, skip, folder))

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        data = _records_in(data) if isinstance(data, Mapping) and IDS in data else data
        if not len(data):
            raise SettingError("there are no samples; give texts, token ids, or a tokenizer's records")
        first = next(iter(data))
        if isinstance(first, Mapping) and IDS in first:
            x = self._pad([*map(to_host, data)])
        elif isinstance(first, Sequence) and not isinstance(first, str) and any(isinstance(x, str) for x in first):
            x = self._pad(_records_in(self.built().backend([*map(tuple, data)], truncation=True)))  # pairs of texts
        elif isinstance(data, list | tuple) and np.ndim(to_host(first)) == 1:  # rows that may differ in length
            x = self._pad([{IDS: to_host(ids)} for ids in data], width=max(map(len, data)))
        elif first is None or isinstance(first, str | Mapping):
            return self._with_tokens(super().take(data, skip, folder))
        else:
            x = np.atleast_2d(as_array(data))
        if x.dtype.kind not in "iu" or x.shape[1:-1] not in ((), (2,)):
            raise SettingError(f"samples are {x.dtype}{[*x.shape]}; expected integer token ids [samples, tokens]")
        return self._with_tokens(complete_samples(x, {"row": row_numbers(len(x))}))

    def _pad(self, records: Sequence[Mapping[str, Any]], width: int = 1) -> Array:
        rows = [
            unpadded_row(record, f"record {number}", self.padding, self.padding_ends_texts)
            for number, record in enumerate(records, 1)
        ]
        texts = marked_texts([row.ids for row in rows], self.padding)
        typed = rows if self.has_types and TYPES in records[0] else ()
        return padded_texts(texts, max(width, *map(len, texts)), self.padding, typed).numpy()

    def texts_in(self, x: Array) -> list[Array]:
        """Return the tokens of each sample of x[s, ...], without the padding."""
        rows = x[:, 0] if x.ndim == 3 else x
        texts = (row[: len(row) - count_trailing(row, self.padding)] for row in rows)
        return [np.where(text < 0, self.padding, text) for text in texts]  # see `TextForm.padding`

    def _with_tokens(self, raw: RawSamples) -> RawSamples:
        if not (self.lists_tokens and self.tokenizer):
            return raw
        backend = self.built().backend
        tokens = [" ".join(map(str, backend.convert_ids_to_tokens(ids.tolist()))) for ids in self.texts_in(raw.x)]
        return replace(raw, beside={**raw.beside, "tokens": tokens})


def _records_in(columns: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the records of a tokenizer's result for one text, or for several."""
    if len(columns[IDS]) and np.ndim(to_host(columns[IDS][0])) == 0:
        return [columns]
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
