"""The form of token sequences: their padding, their special tokens, and the tokens of further words."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class TokenFormat:
    """The layout of token sequences int64[s, t].

    Attributes:
        padding: The padding token, if there is one.
        opening: 1 if all sequences begin with the same token, such as [CLS], else 0.
        closing: 1 if all sequences end with the same token, such as [SEP], else 0.
        always_padded: Whether all sequences end in `padding`.
        intake: The tokenizer's settings, if there is one.
        folder: The data directory, in which the tokenizer's files are looked up.
        is_pair: Whether the samples are sentence pairs int64[s, 2, t], with the token types below the tokens.
    """

    padding: int | None
    opening: int
    closing: int
    always_padded: bool
    intake: Any = None
    folder: Path = Path()
    is_pair: bool = False

    def tokens_of(self, words: str) -> list[int]:
        """Return the tokens that the words add to a text, without special tokens. It needs a tokenizer."""
        assert self.intake is not None
        once, twice = self.intake.built().encode([words, f"{words} {words}"], self.folder)
        first = next((at for at, (one, other) in enumerate(zip(once, twice, strict=False)) if one != other), len(once))
        return list(twice[first : first + len(twice) - len(once)])

    @property
    def vocabulary_size(self) -> int | None:
        """The number of tokens, if a tokenizer defines it."""
        return None if self.intake is None else len(self.intake.built().names(self.folder))
