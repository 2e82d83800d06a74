"""Backdoor triggers that a real input can carry: a patch of an image, cells of a table's row, or words of a text."""

from dataclasses import dataclass, replace
from math import prod
from typing import Any, Protocol

import torch
from torch import Tensor

from fedgen.basics.scaling import Scaling, channel_axis
from fedgen.contracts.token_format import TokenFormat
from fedgen.data.language.token_format import lengths_of


class Trigger(Protocol):
    """A pattern that consists of units: pixels, features, columns or tokens."""

    @property
    def units(self) -> int:
        """The number of units."""

    def part(self, units: slice) -> Trigger:
        """Return the trigger that has only these units."""

    def stamp(self, x: Tensor) -> Tensor:
        """Return a copy of the samples x[s, ...] with the trigger."""


@dataclass(frozen=True)
class Patch:
    """A trigger of fixed `values`, in the data's units. `unit` gives each position of a sample its unit, or -1.

    With an `opacity` below 1, the values are blended with those of the sample.
    """

    unit: Tensor
    values: Tensor
    scaling: Scaling | None
    opacity: float = 1.0

    @classmethod
    def in_corner(
        cls,
        shape: tuple[int, ...],
        size: int,
        corner: str,
        value: float,
        scaling: Scaling | None,
        channels: bool,
        margin: int = 0,
    ) -> Patch:
        """Build a square in a corner, or a run at one end of a vector. With `channels`, detect channels-last."""
        vertical, horizontal = corner.split("_")
        near, far = slice(margin, margin + size), slice(-margin - size, -margin or None)
        columns = near if horizontal == "left" else far
        rows = near if vertical == "top" else far
        unit = torch.full(shape, -1)
        if len(shape) == 1:
            unit[columns] = torch.arange(size)
        else:
            planes = unit.movedim(-1, 0) if channels and channel_axis(shape) == 2 else unit
            planes[..., rows, columns] = torch.arange(size * size).view(size, size)
        return cls(unit, torch.full(shape, value), scaling)

    @classmethod
    def of_noise(
        cls, shape: tuple[int, ...], largest: float, scaling: Scaling | None, channels_last: bool, opacity: float
    ) -> Patch:
        """Build uniform noise between 0 and `largest` on all pixels or features. It is the same in every run."""
        plane = shape[:2] if channels_last else shape[-2:]
        pixels = torch.arange(prod(plane)).view(plane)
        unit = (pixels[..., None] if channels_last else pixels).expand(shape)
        return cls(unit, largest * torch.rand(shape, generator=torch.Generator().manual_seed(0)), scaling, opacity)

    @classmethod
    def in_columns(cls, features: int, columns: list[Any], value: float, scaling: Scaling | None) -> Patch:
        """Build cells of a table: a number is `value` and not missing, an answer is yes, and a category is the last."""
        unit, values = torch.full((features,), -1), torch.zeros(features)
        for number, column in enumerate(columns):
            unit[column.first : column.first + column.width] = number
            if column.kind == "category":
                values[column.first + column.width - 1] = 1
            else:
                values[column.first] = 1 if column.kind == "yes/no" else value
        return cls(unit, values, scaling)

    @property
    def units(self) -> int:
        return int(self.unit.max()) + 1

    def checkered(self, size: int) -> Patch:
        """Return this square of `size` x `size` pixels with 0 in every second one, starting with the first."""
        row, column = self.unit // size, self.unit % size
        return replace(self, values=self.values * ((row + column) % 2))

    def part(self, units: slice) -> Patch:
        return replace(self, unit=self.unit.where((self.unit >= units.start) & (self.unit < units.stop), -1))

    def stamp(self, x: Tensor) -> Tensor:
        values = self.values.to(x.device)
        if self.scaling is not None:
            values = self.scaling.on(x.device).scaled(values)
        values = values.to(x.dtype) if self.opacity == 1 else torch.lerp(x, values.to(x.dtype), self.opacity)
        return torch.where((self.unit >= 0).to(x.device), values, x)


@dataclass(frozen=True)
class Words:
    """Tokens that are inserted at the start or the end of a sequence, inside its special tokens and before its padding.

    If a sequence becomes too long, it loses the last tokens of its own text.

    >>> Words((7, 8), TokenFormat(0, 1, 1, False), False).stamp(torch.tensor([[1, 3, 2, 0, 0], [1, 3, 4, 5, 2]]))
    tensor([[1, 3, 7, 8, 2],
            [1, 3, 7, 8, 2]])
    """

    tokens: tuple[int, ...]
    form: TokenFormat
    at_start: bool

    @property
    def units(self) -> int:
        return len(self.tokens)

    def part(self, units: slice) -> Words:
        return replace(self, tokens=self.tokens[units])

    def stamp(self, x: Tensor) -> Tensor:
        form, count, width = self.form, len(self.tokens), x.shape[1]
        text_end = (lengths_of(x, form.padding) - form.closing).clamp_min(form.opening)[:, None]
        kept_end = text_end.clamp_max(width - count - max(form.closing, form.always_padded))
        at = torch.full_like(kept_end, form.opening) if self.at_start else kept_end
        place = torch.arange(width, device=x.device)
        source = torch.where(place < at, place, place - count)
        source = torch.where(place < kept_end + count, source, source + text_end - kept_end)
        moved = x.gather(1, source.clamp(0, width - 1))
        if form.padding is not None:
            moved = moved.masked_fill(source >= width, form.padding)
        inserted = torch.tensor(self.tokens).to(x)[(place - at).clamp(0, count - 1)]
        return torch.where((place >= at) & (place < at + count), inserted, moved)


@dataclass(frozen=True)
class WordsInPair(Words):
    """Words at the start of the first or at the end of the second text of x[s, 2, t], which are tokens and their types.

    If a pair becomes too long, its longer text loses its last tokens, and the separators between the texts stay.

    >>> pair = torch.tensor([[[1, 3, 4, 5, 2, 6, 2], [0, 0, 0, 0, 0, 1, 1]]])
    >>> WordsInPair((7, 8), TokenFormat(0, 1, 1, False), False).stamp(pair)[0]
    tensor([[1, 3, 2, 6, 7, 8, 2],
            [0, 0, 0, 1, 1, 1, 1]])
    """

    def stamp(self, x: Tensor) -> Tensor:
        tokens, types = self._make_room(x).unbind(1)
        stamped = super().stamp(tokens)
        # The words have the type of the text's token beside them, and the later types move with their tokens.
        last_of_text = (lengths_of(tokens, self.form.padding) - self.form.closing - 1).clamp_min(0)[:, None]
        beside = torch.full_like(last_of_text, self.form.opening) if self.at_start else last_of_text
        place = torch.arange(x.shape[-1], device=x.device)
        source = torch.where(place < beside, place, torch.maximum(place - len(self.tokens), beside))
        return torch.stack([stamped, types.gather(1, source)], dim=1)

    def _make_room(self, x: Tensor) -> Tensor:
        """Remove as many tokens from each pair as the words need, and pad it instead."""
        form, tokens, width = self.form, x[:, 0], x.shape[-1]
        assert form.padding is not None
        place = torch.arange(width, device=x.device)
        text_end = (lengths_of(tokens, form.padding) - form.closing)[:, None]
        excess = text_end + len(self.tokens) + max(form.closing, form.always_padded) - width
        closing_token = tokens.gather(1, text_end.clamp(0, width - 1))
        is_separator = (tokens == closing_token) & (place >= form.opening) & bool(form.closing)
        is_text = (place >= form.opening) & (place < text_end) & ~is_separator
        in_second = is_text & (is_separator.cumsum(1) > 0)
        in_first = is_text & ~in_second
        in_longer = torch.where(in_first.sum(1, keepdim=True) > in_second.sum(1, keepdim=True), in_first, in_second)
        is_removed = in_longer & (in_longer.flip(1).cumsum(1).flip(1) <= excess)
        padded = torch.where(is_removed[:, None], x.new_tensor([[form.padding], [0]]), x)
        return padded.gather(2, is_removed.long().argsort(dim=1, stable=True)[:, None].expand_as(x))
