"""Discretises the values of a column to integers, for counting and sampling."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import floor

import numpy as np
from numpy.typing import NDArray

from fedgen.parameters import Array
from fedgen.plugins.tables.cells import amounts, on_grid
from fedgen.plugins.tables.columns import kind_of
from fedgen.plugins.tables.formulas import bounds
from fedgen.plugins.tables.schema import Column

Numbers = NDArray[np.float64]

Whole = NDArray[np.int64]

PARTS = 64
"""The maximum number of intervals into which one is split."""

SCALE = 12
"""The largest number of values that may all occur, as on a rating scale."""

LARGEST = 1 << 48
"""The number of positions on each side of 0 for a column of unknown range."""


@dataclass(frozen=True)
class ColumnGrid:
    """A column's `size` ordered positions (places), followed by one for missing values if there are any.

    Position p is the number first + (p - origin) * step; `step` is None for categories. `open` is set if the range is
    unknown and must be counted first. With `near`, the positions are those of the residuals of a formula.
    """

    column: Column
    size: int
    first: float = 0.0
    origin: int = 0
    step: float | None = None
    open: bool = False
    near: Near | None = None

    @classmethod
    def of(cls, column: Column, columns: Mapping[str, Column] | None = None) -> ColumnGrid:
        step = kind_of(column.kind, column.name).step(column)
        if step is None:
            return cls(column, len(column.categories) or 2)
        near = Near.of(column, columns or {})
        step = step if near is None else near.step
        ends = near.ends if near else None if column.low is None or column.high is None else (column.low, column.high)
        if ends is None:
            return cls(column, 2 * LARGEST, origin=LARGEST, step=step, open=True, near=near)
        if near is not None:
            lowest = round(ends[0] / step)
            return cls(column, 1 + round(ends[1] / step) - lowest, 0.0, -lowest, step, near=near)
        last = (ends[1] - ends[0]) / step
        return cls(column, 1 + (round(last) if column.step is None else floor(last + ROUNDED)), ends[0], 0, step)

    @property
    def named(self) -> bool:
        """Whether the column is categorical."""
        return self.step is None

    @property
    def within(self) -> bool:
        """Whether the rows may occupy only a small part of the grid, so that noise could lie far from all of them."""
        return not self.named and (self.open or self.near is not None or self.size > SCALE)

    @property
    def end(self) -> int:
        """The number of positions, including that for missing values."""
        return self.size + self.column.gaps

    @property
    def lower(self) -> set[str]:
        """The columns that must be sampled first."""
        return set() if self.near is None else {*self.near.others}

    @property
    def words(self) -> str:
        """The name of the column or of its residual, for messages."""
        return self.column.name if self.near is None else f"the distance of {self.column.name} to {self.column.near}"

    def cell(self, place: int) -> str:
        """Format a position as a cell, or as the size of a residual."""
        if place >= self.size:
            return "missing"
        if self.near is not None and self.step is not None:
            return f"{(place - self.origin) * self.step * self.near.display_factor:.6g}"
        x = np.zeros((1, self.column.first + self.column.width))
        self.put(np.array([place]), x)
        features = x[:, self.column.first :][:, : self.column.width - self.column.gaps]
        return str(kind_of(self.column.kind, self.column.name).cells(self.column, features)[0]) or "missing"

    def places(self, x: Array) -> Whole:
        """Return the positions [n] of unscaled samples x[n, features]."""
        features = x[:, self.column.first : self.column.first + self.column.width]
        if self.column.kind == "category":
            places: Array = features.argmax(1)
        elif self.step is None:
            places = features[:, 0] > 0.5
        else:
            numbers = features[:, 0].astype(np.float64)
            numbers = numbers if self.near is None else self.near.distances(numbers, x)
            steps = np.nan_to_num(np.rint((numbers - self.first) / self.step))  # a formula may have no value
            places = (self.origin + steps).clip(0, self.size - 1)
        if self.column.gaps:
            places = np.where(features[:, 1] > 0.5, self.size, places)
        return np.asarray(places, np.int64)

    def put(self, places: Whole, x: Numbers) -> None:
        """Write places[n] into samples x[n, features], which must already have the columns of `lower`."""
        missing = places == self.size if self.column.gaps else np.zeros(len(places), np.bool_)
        known = np.where(missing, self.size // 2, places)
        features = x[:, self.column.first : self.column.first + self.column.width]
        if self.column.kind == "category":
            features[np.arange(len(x)), known] = 1
        else:
            numbers = known if self.step is None else self.first + (known - self.origin) * self.step
            features[:, 0] = numbers if self.near is None else self.near.numbers(numbers, x)
        if self.column.gaps:
            features[:, 1] = missing

    def begin(self, parts: int = PARTS) -> Whole:
        """Return the edges of the first intervals to count.

        The ends of the range and 0 are common values, and get their own intervals. Intervals of residuals, and of an
        unknown range, grow with the distance from 0.
        """
        if self.step is None or self.size <= parts:
            return np.arange(self.end + 1)
        zero = self.origin - round(self.first / self.step)
        if self.open:
            powers = 1 << np.arange(LARGEST.bit_length() - 1)
            edges = np.concatenate([zero - powers + 1, zero + powers, [0, zero, self.size]])
        elif self.near:
            edges = np.concatenate([1 + zero - growing(0, 1 + zero, 1), zero + growing(0, self.size - zero, 1)])
        else:
            alone = np.array([place for place in (0, zero, self.size - 1) if 0 <= place < self.size])
            edges = np.concatenate([self._usual(parts), alone, alone + 1])
        return np.unique(np.append(edges, self.end))

    def _usual(self, parts: int) -> Whole:
        """Return even edges over the range, or over its usual part with growing intervals on both sides."""
        if self.column.usual is None or self.step is None:
            return split(0, self.size, parts)
        low, high = (round((end - self.first) / self.step) for end in self.column.usual)
        low = max(low, 0)
        high = min(high, self.size - 1)
        wide = max((high - low) // 4, 1)
        below = low - growing(0, low, wide)
        return np.concatenate([below, split(low, high, max(parts // 2, 8)), high + growing(0, self.size - high, wide)])


def growing(start: int, stop: int, width: int) -> Whole:
    """Return the edges of intervals that are each about a quarter as wide as all previous ones together.

    >>> growing(0, 12, 1).tolist()
    [0, 1, 2, 3, 4, 5, 6, 7, 8, 10, 12]
    """
    edges = [start]
    while edges[-1] < stop:
        edges.append(min(stop, edges[-1] + max(width, (edges[-1] - start) // 4)))
    return np.array(edges)


def split(start: int, stop: int, max_parts: int = PARTS) -> Whole:
    """Return the edges of up to `max_parts` intervals of about equal width.

    >>> split(0, 3).tolist(), len(split(0, 1000))
    ([0, 1, 2, 3], 65)
    """
    parts = min(max_parts, stop - start)
    return start + np.arange(parts + 1, dtype=np.int64) * (stop - start) // parts


PART = 1e-3
"""The resolution of relative residuals."""

MAX_RESIDUAL = 9.0
"""The largest relative residual."""

ROUNDED = 1e-4
"""The tolerance for rounding errors, as a fraction of a step."""


@dataclass(frozen=True)
class Near:
    """A column's approximate formula, the columns `others` that it uses, and the formulas of those, `lower`.

    Residuals are relative for non-negative amounts whose formula has no constant, and otherwise in the column's steps.
    """

    column: Column
    others: Mapping[str, Column]
    lower: Mapping[str, Near]

    @classmethod
    def of(cls, column: Column, columns: Mapping[str, Column]) -> Near | None:
        """Build it from the table's columns by name, or return None if the column has no approximate formula."""
        if column.near is None:
            return None
        others = {name: columns[name] for name in column.near.columns}
        lower = {name: near for name, other in others.items() if (near := cls.of(other, columns)) is not None}
        return cls(column, others, lower)

    @property
    def relative(self) -> bool:
        """Whether residuals are fractions of the formula's value."""
        column = self.column
        amount = column.kind == "number" and column.low is not None and column.low >= 0 and not column.above
        return amount and column.near is not None and column.near.multiplies

    @property
    def step(self) -> float:
        """The resolution of the residuals."""
        return PART if self.relative else kind_of(self.column.kind, self.column.name).step(self.column) or 1.0

    @property
    def display_factor(self) -> float:
        """The factor that converts a residual to display units: numbers, days or fractions."""
        return 1.0 if self.relative else _unit(self.column)

    @property
    def ends(self) -> tuple[float, float] | None:
        """The range of the residuals, or None if a column's range is unknown."""
        if self.relative:
            return -1.0, MAX_RESIDUAL
        column = self.column
        ranges = {
            name: (other.low * _unit(other), other.high * _unit(other))
            for name, other in self.others.items()
            if other.low is not None and other.high is not None
        }
        if len(ranges) < len(self.others) or column.near is None or column.low is None or column.high is None:
            return None
        low, high = (end / _unit(column) for end in bounds(column.near, ranges))
        above = column.above and not any(other.gaps for other in self.others.values())
        return (0.0 if above else column.low - high), max(column.high - low, 0.0)

    def distances(self, numbers: Numbers, x: Array) -> Numbers:
        """Return the residuals of the column's numbers[n] in samples x[n, features]."""
        near = self._formula_value(x)
        if not self.relative:
            return np.asarray(numbers - near)
        return np.where(near > 0, numbers / np.where(near > 0, near, 1), 1) - 1

    def numbers(self, distances: Numbers, x: Array) -> Numbers:
        """Invert `distances`, and clip to the column's range."""
        near = self._formula_value(x)
        numbers = on_grid(self.column, near * (1 + distances)) if self.relative else near + distances
        if self.column.low is None or self.column.high is None:
            return np.asarray(numbers)
        return np.asarray(numbers.clip(self.column.low, self.column.high))

    def _formula_value(self, x: Array) -> Numbers:
        """Return the formula's value [n], rounded to the column's grid (upwards with `above`) unless it is relative.

        A missing input is replaced by its own formula's value, or else by the middle of its range.
        """
        assert self.column.near is not None
        known = {}
        for name, other in self.others.items():
            numbers = amounts(other, x)
            if other.gaps:
                middle = ((other.low or 0.0) + (other.high or 0.0)) / 2
                instead = self.lower[name]._formula_value(x) if name in self.lower else middle
                numbers = np.where(np.isnan(numbers), instead * _unit(other), numbers)
            known[name] = numbers
        values = np.nan_to_num(self.column.near(known)) / _unit(self.column)
        if self.relative:
            return values
        half = self.step * (0.5 - ROUNDED) if self.column.above else 0.0
        return on_grid(self.column, values + half)


def _unit(column: Column) -> float:
    return kind_of(column.kind, column.name).formula_scale(column)
