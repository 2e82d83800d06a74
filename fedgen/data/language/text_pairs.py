"""Sentence pairs as tokens, for tasks such as entailment and paraphrase detection."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from torch import Tensor

from fedgen.contracts.intake import RawSamples
from fedgen.data.embedded.embeddings import build_component
from fedgen.data.intake import ARRAYS, IMAGE_SUFFIXES, SKIP, TOGETHER, require_input, row_numbers
from fedgen.data.language.texts import PretrainedTokenizer, Tokenizer, Tokens
from fedgen.errors import SettingError
from fedgen.files.table import place_of, placed_columns
from fedgen.files.values import Frame
from fedgen.lazy_samples import padded_tokens


def encode_pairs(
    tokenizer: Tokenizer, first: Sequence[str], second: Sequence[str], length: int
) -> tuple[Tensor, list[list[int]]]:
    """Return int64[s, 2, length] with tokens and token types (longer text truncated first), and the full tokens."""
    if not isinstance(tokenizer, PretrainedTokenizer):
        raise SettingError("data.dataset.text_pair needs the tokenizer of a Hugging Face model; name one in model.name")
    whole = tokenizer.backend([*first], [*second], verbose=False)["input_ids"]
    encoded = tokenizer.backend([*first], [*second], truncation="longest_first", max_length=length)
    channels = [
        [row[:length] for row in encoded.get(name, [()] * len(whole))] for name in ("input_ids", "token_type_ids")
    ]
    return padded_tokens(channels, [tokenizer.padding, 0], length), whole


@dataclass(frozen=True)
class TokenPairs(Tokens):
    """Reads new sentence pairs. `pair` is the column of the second text."""

    name: ClassVar[str] = "sentence pairs"
    what: ClassVar[str] = "sentence pairs: a .csv, .tsv, .jsonl or .xlsx file with both columns"

    pair: str = ""

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        return self._blocks(path, skip, blank_rows=True)

    def read_labelled(self, path: Path, folder: Path) -> Iterator[RawSamples]:
        return self._blocks(path, False, blank_rows=False)

    def _blocks(self, path: Path, skip: bool, blank_rows: bool) -> Iterator[RawSamples]:
        require_input(path, self.what, (*IMAGE_SUFFIXES, *ARRAYS))
        try:
            columns, lines = placed_columns(path, [self.column, self.pair, self.label], self.reading, blank_rows)
        except SettingError:  # new samples need no labels
            columns, lines = placed_columns(path, [self.column, self.pair], self.reading, blank_rows)
        for start in range(0, len(lines), TOGETHER):
            first, second, *labels = (column[start : start + TOGETHER] for column in columns)
            beside = self._beside(labels[0] if labels else (), len(first), start)
            yield self._pairs(first, second, [(path, line) for line in lines[start : start + TOGETHER]], skip, beside)

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        try:
            if isinstance(data, Mapping | Frame):
                data = zip(data[self.column], data[self.pair], strict=True)
            pairs = [(row[self.column], row[self.pair]) if isinstance(row, Mapping) else row for row in data]
            first, second = zip(*(() if isinstance(pair, str) else pair for pair in pairs), strict=True)
        except KeyError, TypeError, ValueError:
            raise SettingError(
                f"the model takes sentence pairs; give a list of pairs, or the columns {self.column!r} and "
                f"{self.pair!r}"
            ) from None
        texts = [[text if isinstance(text, str) else "" for text in column] for column in (first, second)]
        rows = row_numbers(len(first))
        return self._pairs(texts[0], texts[1], [(Path("data"), row) for row in rows], skip, {"row": rows})

    def _pairs(
        self,
        first: Sequence[str],
        second: Sequence[str],
        places: Sequence[tuple[Path, int]],
        skip: bool,
        beside: Mapping[str, Sequence[object]],
    ) -> RawSamples:
        blank = np.array([not (one.strip() and other.strip()) for one, other in zip(first, second, strict=True)])
        if blank.any() and not skip:
            raise SettingError(f"{place_of(*places[int(blank.argmax())])}: a text is empty; fill it, {SKIP}")
        tokenizer = build_component("tokenizer", "data.dataset.tokenizer", self.tokenizer, self.parameters)
        return RawSamples(encode_pairs(tokenizer, first, second, self.length)[0].numpy(), beside, blank, places=places)
