"""The kinds of targets: classes, numbers, multiple labels and tokens."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Literal, TypeAlias, get_args

import numpy as np
import torch
from pydantic import BaseModel, Field
from torch import Tensor

from fedgen.arrays import Array
from fedgen.errors import SettingError
from fedgen.tables import categories as classes
from fedgen.tables.categories import check_classes as check_classes

TargetKind = Literal["classes", "numbers", "labels", "tokens"]
KINDS: tuple[TargetKind, ...] = get_args(TargetKind)

ORDINARY: tuple[TargetKind, ...] = ("classes", "numbers", "labels", "tokens")
"""What a part takes that names no kinds; written out, so that a part is asked before it gets a kind that is new."""


IGNORED = -100
"""In place of a token that is not to be predicted, as torch has it."""

_FORMS: dict[str, tuple[torch.dtype, int, str]] = {
    "classes": (torch.int64, 1, "int64[s], one class number a sample"),
    "numbers": (torch.float32, 1, "float32[s] or float32[s, ...], numbers"),
    "labels": (torch.float32, 2, "float32[s, labels], each 0 or 1"),
    "tokens": (torch.int64, 2, f"int64[s, t], token numbers, {IGNORED} for those that do not count"),
}
"""kind -> dtype, least dimensions (of "numbers" any more), and both in words."""


@dataclass(frozen=True)
class Targets:
    """What a model is to predict.

    "classes": y[s] int64, one of `names`.  "numbers": y[s, ...] float32, regression.  "labels": y[s, c] float32, 1 for
    those of `names` that a sample has, else 0.  "tokens": y[s, t] int64, of each place one of `names`, or IGNORED.

    outputs: how many numbers a model gives for a sample, of tokens for each place.
    """

    kind: TargetKind
    outputs: int
    names: tuple[str, ...] = ()

    @property
    def classes(self) -> int:
        """How many classes, labels or tokens there are; 0 for numbers."""
        return len(self.names)

    @classmethod
    def of(cls, kind: TargetKind, names: tuple[str, ...], y: Tensor) -> Targets:
        """Of training targets that passed `complaint`."""
        return cls(kind, y[0].numel()) if kind == "numbers" else cls(kind, len(names), names)


def fitting(kind: TargetKind, y: Tensor) -> Tensor:
    """Targets in the dtype of their kind, where theirs is another of the same sort: integers for classes and
    tokens, any real ones for numbers and labels."""
    wanted = _FORMS[kind][0]
    sort = not (y.is_floating_point() or y.is_complex() or y.dtype == torch.bool)
    return y.to(wanted) if sort or (wanted.is_floating_point and not y.is_complex()) else y


def complaint(kind: TargetKind, names: tuple[str, ...], y: Tensor) -> str:
    """What is wrong with targets of that kind, in words; "" where nothing is."""
    dtype, dimensions, words = _FORMS[kind]
    if y.dtype != dtype or y.dim() < dimensions or (y.dim() > dimensions and kind != "numbers") or 0 in y.shape:
        return f"targets of kind {kind!r} are {words}; got {str(y.dtype).removeprefix('torch.')}{list(y.shape)}"
    if not names and kind != "numbers":
        return f"targets of kind {kind!r} need names, classes = (...), one for each number"
    if kind == "numbers":
        broken = (~torch.isfinite(y.reshape(len(y), -1)).all(1)).nonzero().flatten()
        return f"targets are NaN or infinite in {len(broken)} samples, first in {broken[0]}" if len(broken) else ""
    if kind == "labels":
        if y.shape[1] != len(names):
            return f"targets have {y.shape[1]} labels a sample, and {len(names)} are named"
        return "" if bool(((y == 0) | (y == 1)).all()) else "targets of kind 'labels' are 0 or 1 each"
    counted = y if kind == "classes" else y[y != IGNORED]
    if kind == "tokens":
        silent = (y == IGNORED).all(1).nonzero().flatten()
        if len(silent):
            return (
                f"targets are all {IGNORED} in {len(silent)} samples, first in {silent[0]}: every sample needs a token "
                "that counts"
            )
    low = int(counted.min())
    high = int(counted.max())
    what = "labels" if kind == "classes" else "tokens"
    if low < 0 or high >= len(names):
        return f"{what} run from {low} to {high}, expected 0 to {len(names) - 1} for {len(names)} {kind}"
    return ""


MOST_TOKENS = 1 << 20


def named(column: Array, first: int | None = None) -> tuple[tuple[str, ...], Tensor]:
    """As `classes.named`."""
    names, numbers = classes.named(column, first)
    return names, torch.from_numpy(numbers)


def owners(column: Array | None, samples: int, where: str) -> tuple[tuple[str, ...], Tensor | None]:
    """(names of the clients, whose each training sample is), where a file says so.

    Raises SettingError where that is not one name or number a sample.
    """
    if column is None:
        return (), None
    if column.shape != (samples,) or (column.dtype.kind == "f" and not np.isfinite(column).all()):
        raise SettingError(
            f"{where}: owners are {list(column.shape)} of {column.dtype}; expected one name or number for each of the "
            f"{samples} training samples"
        )
    return named(column)


def numbered(training: Array, test: Array) -> tuple[tuple[str, ...], list[Tensor]]:
    """As `classes.numbered`.

    >>> numbered(np.array([7, 3, 7]), np.array([3]))
    (('3', '7'), [tensor([1, 0, 1]), tensor([0])])
    """
    names, numbers = classes.numbered(training, test)
    return names, [*map(torch.from_numpy, numbers)]


def classified(training: Array, test: Array, where: str, numbers: str = "") -> tuple[tuple[str, ...], list[Tensor]]:
    """As `classes.classified`."""
    names, found = classes.classified(training, test, where, numbers)
    return names, [*map(torch.from_numpy, found)]


def token_names(named: Array | None, tokens: Sequence[Array], where: str) -> tuple[str, ...]:
    """The names of tokens that are numbered from 0 on: those that are given, else their numbers.

    Raises SettingError for numbers of tokens that are none, or are too large for a table of all.
    """
    low = min(int(part.min(initial=0)) for part in tokens)
    high = max(int(part.max(initial=0)) for part in tokens)
    if low < 0 or high >= MOST_TOKENS:
        raise SettingError(f"{where}: tokens run from {low} to {high}; number them consecutively from 0")
    names = tuple(map(str, range(1 + high) if named is None else named))
    if high >= len(names):
        raise SettingError(
            f"{where}: {len(names)} tokens are named, and the sequences have token {high}; name them all"
        )
    return names


Names: TypeAlias = tuple[str, ...]


def labels_as_read(reading: int, known: tuple[Names, list[Tensor]], *columns: Array) -> tuple[Names, list[Tensor]]:
    """(names, numbers) of the labels in some columns; known: those of today, for which texts that read alike are one.

    By the readings 0 and 1 every spelling is a name of its own; by 0, numbers are those of classes from 0 on, without a
    gap.
    """
    if reading == 0 and all(column.dtype.kind in "biuf" for column in columns):
        names = tuple(map(str, range(1 + max(int(column.max()) for column in columns))))
        return names, [torch.from_numpy(column.astype(np.int64)) for column in columns]
    if reading > 1 or any(column.dtype.kind not in "US" for column in columns):
        return known
    texts = [np.char.decode(column, "utf-8") if column.dtype.kind == "S" else column for column in columns]
    names, numbers = _apart(np.concatenate(texts))
    return names, [*numbers.split([len(column) for column in columns])]


def owners_as_read(
    reading: int, known: tuple[Names, Tensor | None], column: Array | None
) -> tuple[Names, Tensor | None]:
    """The same of owners, a column that may be missing."""
    return known if reading > 1 or column is None else _apart(column)


def _apart(column: Array) -> tuple[Names, Tensor]:
    names, places = np.unique(column, return_inverse=True)
    return tuple(map(str, names)), torch.from_numpy(places.astype(np.int64).reshape(-1))


Reading: TypeAlias = Annotated[
    Literal[1, 2],
    Field(description="version of the rules for reading and splitting samples; 1 reproduces runs of format 1"),
]
"""Type of the parameter `reading` of data sets and partitions, whose samples were once made otherwise."""

ThirdReading: TypeAlias = Annotated[
    Literal[1, 2, 3], Field(description="version of the rules for reading samples; 1 and 2 reproduce older runs")
]
"""The same for texts, which keep their backslashes from reading 3 on, and for images, with more names of splits."""

FirstReading: TypeAlias = Annotated[
    Literal[0, 1, 2],
    Field(description="version of the rules for reading and splitting samples; 0 or 1 reproduces runs of that format"),
]
"""The same of those whose samples have been made in three ways."""


def reading_of(parameters: type[BaseModel], wanted: int) -> int | None:
    """The reading of a part that is nearest to the wanted one; None for a part with one only."""
    field = parameters.model_fields.get("reading")
    known = () if field is None else get_args(field.annotation) or (1, 2)
    return min((each for each in known if each >= wanted), default=None)
