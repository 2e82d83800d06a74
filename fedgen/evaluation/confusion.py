"""Metrics of the confusion matrix."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.contracts.targets import TargetKind, Targets
from fedgen.evaluation.measure import Measure
from fedgen.exhibits import Heatmap, ReportItem, Table
from fedgen.registry import register

SECTION = "Classes"


@dataclass(frozen=True, kw_only=True)
class OfConfusion(Measure):
    """Base class of metrics of confusion[c, c], with targets in rows and predictions in columns."""

    targets: Targets
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes",)
    lower_is_better: ClassVar[bool] = False

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return [b, 2]: the target and the predicted class."""
        return torch.stack([targets, outputs.argmax(-1)], dim=-1)

    def finish(self, said: Tensor) -> Tensor:
        return self.of_matrix(self.tally(said))

    @abstractmethod
    def of_matrix(self, confusion: Tensor) -> Tensor:
        """Compute the metric from the confusion matrix float64[c, c]."""

    def tally(self, said: Tensor) -> Tensor:
        classes = self.targets.classes
        target, predicted = said.long().unbind(-1)
        return torch.bincount(target * classes + predicted, minlength=classes**2).view(classes, classes).double()

    def exhibits(self, tally: Tensor) -> Sequence[ReportItem]:
        names = self.targets.names
        shares = tally / tally.sum(1, keepdim=True)  # NaN, and no colour, for a class without samples
        return [
            Heatmap(
                "confusion",
                "What each class is taken for",
                {"": shares.numpy()},
                x_label="predicted",
                y_label="class",
                row_names=names,
                column_names=names,
                most=1.0,
                written=len(names) <= 12,
                caption="Share of the test samples of a class, row by row.",
                section=SECTION,
            ),
            Table(
                "class-accuracy",
                "Accuracy of each class",
                ("class", "test samples", "accuracy (%)", "most often taken for"),
                tuple(_row(names, place, counts) for place, counts in enumerate(tally)),
                folded=len(names) > 12,
                section=SECTION,
            ),
        ]


def _row(names: Sequence[str], label: int, counts: Tensor) -> tuple[str, int, float, str]:
    """Return a class's name, sample count, accuracy, and most frequent wrong prediction."""
    samples = int(counts.sum())
    others = counts.index_fill(0, torch.tensor([label]), 0)
    taken_for = names[int(others.argmax())] if others.any() else ""
    return names[label], samples, 100 * float(counts[label]) / samples if samples else torch.nan, taken_for


def _several(confusion: Tensor) -> bool:
    return int((confusion.sum(1) > 0).sum()) > 1


@register("metric", "f1")
@dataclass(frozen=True, kw_only=True)
class F1(OfConfusion):
    """Macro F1: mean over the classes of 2 TP / (samples of the class + predictions of the class).

    Classes that occur in neither the targets nor the predictions are left out.  NaN for samples of a
    single class.  The report shows the confusion matrix.
    """

    def of_matrix(self, confusion: Tensor) -> Tensor:
        if not _several(confusion):
            return confusion.new_tensor(torch.nan)
        either = confusion.sum(0) + confusion.sum(1)
        return (2 * confusion.diagonal() / either)[either > 0].mean()


@register("metric", "balanced_accuracy")
@dataclass(frozen=True, kw_only=True)
class BalancedAccuracy(OfConfusion):
    """Mean over the classes of the accuracy on their samples, so that rare classes count as much as others.

    Classes without samples do not count.  NaN for samples of a single class, in which always naming it would be
    perfect.  The report shows the confusion matrix.
    """

    def of_matrix(self, confusion: Tensor) -> Tensor:
        if not _several(confusion):
            return confusion.new_tensor(torch.nan)
        samples = confusion.sum(1)
        return (confusion.diagonal() / samples)[samples > 0].mean()
