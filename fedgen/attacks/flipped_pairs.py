"""Flips the labels of custom samples that are pairs (x, y), where y is a class, a mask or several labels."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.errors import SettingError

VOID = 255
"""The usual value of the pixels of a mask that are not scored."""

SCANNED_LABELS = 1 << 25
"""The number of labels or pixels after which the search for the classes ends."""

USE_FUNCTION = "for other samples of training.compute_loss, write the attack as a function of one `sample`"


@dataclass(frozen=True)
class ReverseLabels:
    """y <- first + last - y. Negative labels and void pixels stay, and so does the type of y.

    >>> ReverseLabels(0, 2)(("x", torch.tensor([0, 2, 255, -100])))
    ('x', tensor([   2,    0,  255, -100]))
    """

    first: int
    last: int

    @classmethod
    def of(cls, examples: Iterable[Any]) -> ReverseLabels:
        """Find the range of the classes in some samples. Raises SettingError if they have fewer than two."""
        found: set[float] = set()
        scanned = 0
        for sample in examples:
            labels = _read_labels(sample)
            found.update(labels[labels >= 0].unique().tolist())
            scanned += labels.numel()
            if scanned >= SCANNED_LABELS:
                break
        if len(found) > 2 and max(found) == VOID and VOID - 1 not in found:
            found.remove(VOID)
        if len(found) < 2:
            raise SettingError("byzantine.attack 'label_flip' finds fewer than two classes; set its `classes`")
        return cls(first=min(int(min(found)), 1), last=int(max(found)))

    def __call__(self, sample: Any) -> Any:
        labels = _read_labels(sample)
        is_class = (labels >= self.first) & (labels <= self.last)
        unknown = labels[~is_class & (labels >= 0) & (labels != VOID)]
        if len(unknown):
            raise SettingError(
                f"byzantine.attack 'label_flip' expects the classes {self.first} to {self.last}, and a sample has "
                f"{int(unknown[0])}; set its `classes`"
            )
        return _with_labels(sample, torch.where(is_class, self.first + self.last - labels, labels))


@dataclass(frozen=True)
class Relabel:
    """y <- target where y = source."""

    source: int
    target: int

    def __call__(self, sample: Any) -> Any:
        labels = _read_labels(sample)
        return _with_labels(sample, labels.masked_fill(labels == self.source, self.target))


def _read_labels(sample: Any) -> Tensor:
    """Return the labels of a pair as int64. Raises SettingError for any other sample."""
    is_pair = isinstance(sample, tuple | list) and len(sample) == 2
    if not is_pair or not isinstance(sample[1], Tensor | np.ndarray | np.number | np.bool_ | int | float):
        raise SettingError(f"byzantine.attack 'label_flip' needs pairs (x, y) with numbers as labels; {USE_FUNCTION}")
    labels = sample[1] if isinstance(sample[1], Tensor) else torch.from_numpy(np.array(sample[1]))
    if (labels != labels.long()).any():
        raise SettingError(f"byzantine.attack 'label_flip' needs whole numbers as labels; {USE_FUNCTION}")
    return labels.long()


def _with_labels(sample: Any, labels: Tensor) -> Any:
    """Return the pair with other labels, of the type that it had."""
    x, y = sample
    if isinstance(y, Tensor):
        y = labels.to(y.dtype)
    elif isinstance(y, np.ndarray):
        y = labels.numpy().astype(y.dtype)
    else:
        y = type(y)(labels.item())
    is_named_tuple = hasattr(sample, "_fields")
    return type(sample)(x, y) if is_named_tuple else type(sample)((x, y))
