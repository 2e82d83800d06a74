"""The kinds of targets: classes, numbers, multiple labels, tokens and segmentation masks."""

from dataclasses import dataclass, field
from typing import Literal, get_args

import torch
from torch import Tensor

from fedgen.contracts.text_model import TextForm
from fedgen.lazy_samples import map_chunks

TargetKind = Literal["classes", "numbers", "labels", "tokens", "masks", "custom"]


KINDS: tuple[TargetKind, ...] = get_args(TargetKind)


ORDINARY: tuple[TargetKind, ...] = ("classes", "numbers", "labels", "tokens", "masks", "custom")
"""The kinds that a component supports by default. They are spelled out, so that a new kind is opt-in."""


WITHOUT_MASKS: tuple[TargetKind, ...] = ("classes", "numbers", "labels", "tokens", "custom")
"""The kinds that suit a component which moves the pixels of an image."""


IGNORED = -100
"""The target of a token that is not scored, as in torch."""


_FORMS: dict[str, tuple[torch.dtype, int, str]] = {
    "classes": (torch.int64, 1, "int64[s], one class number a sample"),
    "numbers": (torch.float32, 1, "float32[s] or float32[s, ...], numbers"),
    "labels": (torch.float32, 2, "float32[s, labels], each 0 or 1"),
    "tokens": (torch.int64, 2, f"int64[s, t], token numbers, {IGNORED} for those that do not count"),
    "masks": (torch.int64, 2, "int64[s, ...], one class number a pixel"),
}
"""kind -> (dtype, number of dimensions, description). "numbers" and "masks" may have more dimensions."""


@dataclass(frozen=True)
class GivenLabels:
    """The integer targets of a user's data set, as their own loss and loop get them.

    Attributes:
        values: The label of each class, unless that is its index.
        ignore_index: The label that the targets hold as IGNORED, because such a sample or token has no class.
        first: The index of the first class that occurs.
    """

    values: tuple[int, ...] = ()
    ignore_index: int | None = None
    first: int = 0


@dataclass(frozen=True)
class Targets:
    """The prediction task.

    Attributes:
        kind: "classes" has y[s] int64 and "tokens" y[s, t] int64 (or IGNORED), as indices into `names`. "numbers" has
            y[s, ...] float32, and "labels" y[s, c] float32 of 0 and 1. "masks" has y[s, ...] int64, in which values
            that are no index into `names` mark pixels that are not scored. With "custom", only `training.compute_loss`
            knows the targets, and y[s] holds the labels for the partition.
        outputs: The number of model outputs per sample, or per position for tokens.
        names: The names of the classes, labels or tokens.
        given: The user's integer targets, unless they are all the class indices from 0 on. Classes may then be
            IGNORED too.
        has_declared_order: Whether the data number their named classes themselves, as a `ClassLabel` does.
        text_form: The task and the padding of tokens for a model of transformers.
    """

    kind: TargetKind
    outputs: int
    names: tuple[str, ...] = ()
    given: GivenLabels | None = None
    has_declared_order: bool = False
    text_form: TextForm = field(default_factory=TextForm)

    @property
    def classes(self) -> int:
        """The number of classes, labels or tokens; 0 for regression."""
        return len(self.names)

    @property
    def has_unlabelled(self) -> bool:
        """Whether the targets are classes, of which some may be IGNORED."""
        return self.kind == "classes" and self.given is not None and self.given.ignore_index is not None

    @property
    def are_tags(self) -> bool:
        """Whether the targets are tags of tokens, for the token head of a model of transformers."""
        return self.text_form.task == "tags"

    @classmethod
    def of(cls, kind: TargetKind, names: tuple[str, ...], y: Tensor, given: GivenLabels | None = None) -> Targets:
        return cls(kind, y[0].numel(), (), given) if kind == "numbers" else cls(kind, len(names), names, given)


def cast_targets(kind: TargetKind, y: Tensor) -> Tensor:
    """Cast targets to the dtype of their kind: integers to any kind, other real values to numbers and labels."""
    if kind == "custom":
        return y
    wanted = _FORMS[kind][0]
    sort = not (y.is_floating_point() or y.is_complex() or y.dtype == torch.bool)
    return y.to(wanted) if sort or (wanted.is_floating_point and not y.is_complex()) else y


def targets_problem(kind: TargetKind, names: tuple[str, ...], y: Tensor, ignores: bool = False) -> str:
    """Describe why the targets are invalid for their kind, or return "". With `ignores`, classes may be IGNORED."""
    if kind == "custom":
        return ""

    # Every kind has its dtype and shape, and all but numbers need names.
    dtype, dimensions, words = _FORMS[kind]
    has_too_many = y.dim() > dimensions and kind not in ("numbers", "masks")
    if y.dtype != dtype or y.dim() < dimensions or has_too_many or 0 in y.shape:
        return f"targets of kind {kind!r} are {words}; got {str(y.dtype).removeprefix('torch.')}{list(y.shape)}"
    if not names and kind != "numbers":
        return f"targets of kind {kind!r} need names, classes = (...), one for each number"

    # The values of numbers, masks and labels are not limited to indices into the names.
    if kind == "numbers":
        broken = (~torch.isfinite(y.reshape(len(y), -1)).all(1)).nonzero().flatten()
        return f"targets are NaN or infinite in {len(broken)} samples, first in {broken[0]}" if len(broken) else ""
    if kind == "masks":
        return ""
    if kind == "labels":
        if y.shape[1] != len(names):
            return f"targets have {y.shape[1]} labels a sample, and {len(names)} are named"
        return "" if bool(((y == 0) | (y == 1)).all()) else "targets of kind 'labels' are 0 or 1 each"

    # Classes and tokens are such indices, unless they are ignored. Some must remain to be scored.
    counted = y if kind == "classes" and not ignores else map_chunks(lambda some: some[some != IGNORED], y)
    if kind == "classes" and not len(counted):
        return "samples all have the label that the loss ignores"
    if kind == "tokens":
        silent = map_chunks(lambda some: (some == IGNORED).all(1), y).nonzero().flatten()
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
