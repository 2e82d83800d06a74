"""The form of token sequences: their padding, their special tokens, and the tokens of further words."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from fedgen.data.dataset import Dataset
from fedgen.data.texts import Tokens, filling

INSPECTED = 1000
"""The number of test samples from which the form is inferred."""


@dataclass(frozen=True)
class TokenFormat:
    """How the samples int64[s, t] of a data set are laid out.

    Attributes:
        padding: The token that fills a sequence up at its end, or None if sequences are not padded.
        opening: 1 if every sequence begins with the same token, such as [CLS]; otherwise 0.
        closing: 1 if every sequence ends with the same token, such as [SEP]; otherwise 0.
        always_padded: Whether the last position is padding in every sequence, as where padding also ends a text.
        intake: The tokenizer's settings, if the sequences were made from texts.
        folder: The data directory.
    """

    padding: int | None
    opening: int
    closing: int
    always_padded: bool
    intake: Tokens | None = None
    folder: Path = Path()

    @classmethod
    def of(cls, dataset: Dataset, padding: int | None, folder: Path) -> TokenFormat:
        """Infer the form from the test samples. `padding` is the token that the experiment declares, if any."""
        x = dataset.test_x[:INSPECTED]
        intake = dataset.intake if isinstance(dataset.intake, Tokens) else None
        padding = intake.padding if intake else _likely_padding(x) if padding is None else padding
        last = x.gather(1, (lengths_of(x, padding) - 1).clamp_min(0)[:, None])
        opening, closing = (int(len(x) > 1 and len(tokens.unique()) == 1) for tokens in (x[:, 0], last))
        return cls(padding, opening, closing, padding is not None and bool((x[:, -1] == padding).all()), intake, folder)

    def tokens_of(self, words: str) -> list[int]:
        """Return the tokens that the words add to a text, without special tokens. It needs a tokenizer."""
        assert self.intake is not None
        once, twice = self.intake.built().encode([words, f"{words} {words}"], self.folder)
        first = next((at for at, (one, other) in enumerate(zip(once, twice, strict=False)) if one != other), len(once))
        return twice[first : first + len(twice) - len(once)]

    @property
    def vocabulary_size(self) -> int | None:
        """The number of tokens, if a tokenizer defines it."""
        return None if self.intake is None else len(self.intake.built().names(self.folder))


def lengths_of(x: Tensor, padding: int | None) -> Tensor:
    """Return int64[s], the number of tokens of x[s, t] before the padding."""
    return x.new_full((len(x),), x.shape[1]) if padding is None else x.shape[1] - filling(x, padding).sum(1)


def _likely_padding(x: Tensor) -> int | None:
    """Return the token that fills the last two positions of x[s, t] far more often than the first two, if any."""
    ends = x[(x[:, -2:] == x[:, -1:]).all(1), -1]
    if not len(ends):
        return None
    token = int(ends.mode().values)
    at_start = int((x[:, :2] == token).all(1).sum())
    return token if int((ends == token).sum()) > max(4 * at_start, 0.02 * len(x), 1) else None
