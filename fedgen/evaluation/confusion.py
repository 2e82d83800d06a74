"""Metrics of the confusion matrix."""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.contracts.targets import IGNORED, TargetKind, Targets
from fedgen.errors import SettingError
from fedgen.evaluation.measure import Measure
from fedgen.exhibits import Heatmap, ReportItem, Table
from fedgen.registry import register

SECTION = "Classes"

MAX_DRAWN_CLASSES = 200
"""The most rows of the confusion matrix that a report stores and draws."""


@dataclass(frozen=True, kw_only=True)
class OfConfusion(Measure):
    """Base class of metrics of confusion[c, c], with targets in rows and predictions in columns."""

    targets: Targets
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes",)
    lower_is_better: ClassVar[bool] = False
    takes_logits: ClassVar[bool] = True

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return [b, 2]: the target and the predicted class."""
        return torch.stack([targets, outputs.argmax(-1)], dim=-1)

    def finish(self, values: Tensor) -> Tensor:
        return self.of_matrix(self._matrix(values))

    @abstractmethod
    def of_matrix(self, confusion: Tensor) -> Tensor:
        """Compute the metric from the confusion matrix float64[c, c]."""

    def tally(self, values: Tensor) -> Tensor | None:
        """Return the confusion matrix [c, c + 1], whose last column counts all outputs beyond the classes."""
        if self.targets.kind != "classes":
            return None
        classes = self.targets.classes
        return self._matrix(values.clamp_max(classes), classes + 1)[:classes]

    def _matrix(self, values: Tensor, classes: int = 0) -> Tensor:
        """Count the pairs. A user's module may have more outputs than the data have classes."""
        classes = classes or max(self.targets.classes, 1 + int(values.max()))
        target, predicted = values.long().unbind(-1)
        return torch.bincount(target * classes + predicted, minlength=classes**2).view(classes, classes).double()

    def exhibits(self, tally: Tensor) -> Sequence[ReportItem]:
        names, rows = (*self.targets.names, "another output"), self.targets.names
        if not tally[:, len(rows) :].any():
            names, tally = rows, tally[:, : len(rows)]
        step = ceil(len(rows) / MAX_DRAWN_CLASSES)
        sampled = f" One in {step} classes is drawn." if step > 1 else ""
        shares = tally[::step, ::step] / tally[::step].sum(1, keepdim=True)  # NaN for a class without samples
        return [
            Heatmap(
                "confusion",
                "What each class is taken for",
                {"": shares.numpy()},
                x_label="predicted",
                y_label="class",
                row_names=rows[::step],
                column_names=names[::step],
                most=1.0,
                written=len(names) <= 12,
                caption=f"Share of the test samples of a class, row by row.{sampled}",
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


@dataclass(frozen=True, kw_only=True)
class OfCounts(OfConfusion):
    """Base class of metrics of the true positives, predictions and occurrences of each class or label in a set."""

    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes", "labels", "masks", "tokens")

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the counts [b, 3, c] of each sample's labels, pixels or tokens; for classes, see `OfConfusion`."""
        if self.targets.kind == "classes":
            return super().__call__(outputs, targets)
        if self.targets.kind == "labels":
            predicted, true = outputs > 0, targets > 0.5
            return torch.stack([predicted & true, predicted, true], dim=1)
        predicted = outputs.argmax(-1).where(targets != IGNORED, IGNORED)
        each = (predicted.where(predicted == targets, IGNORED), predicted, targets)
        positions = torch.stack(each, dim=1)
        classes = outputs.shape[-1] if self.targets.kind == "tokens" else self.targets.classes  # not the vocabulary
        return torch.stack([(positions == label).sum(-1) for label in range(classes)], dim=-1)

    def finish(self, values: Tensor) -> Tensor:
        return super().finish(values) if self.targets.kind == "classes" else self.of_counts(*values.sum(0))

    def of_matrix(self, confusion: Tensor) -> Tensor:
        return self.of_counts(confusion.diagonal(), confusion.sum(0), confusion.sum(1))

    def of_counts(self, hits: Tensor, predicted: Tensor, true: Tensor) -> Tensor:
        """Average `per_class` over all labels, or over the classes that occur; NaN for targets of a single class."""
        scores = self.per_class(hits, predicted, true).nan_to_num(0)
        if self.targets.kind == "labels":
            return scores.mean()
        return scores[predicted + true > 0].mean() if int((true > 0).sum()) > 1 else scores.new_tensor(torch.nan)

    def per_class(self, hits: Tensor, predicted: Tensor, true: Tensor) -> Tensor:
        """Compute the scores [c] from counts float64[c], by default F1."""
        return 2 * hits / (predicted + true)


@register("metric", "f1")
@dataclass(frozen=True, kw_only=True)
class F1(OfCounts):
    """Macro F1: mean over the classes or labels of 2 TP / (samples of the class + predictions of the class).

    Classes that occur in neither the targets nor the predictions are left out.  NaN for samples of a
    single class.  The report shows the confusion matrix.
    """

    display_name = "F1"


@register("metric", "precision")
@dataclass(frozen=True, kw_only=True)
class Precision(OfCounts):
    """Macro precision: mean over the classes or labels of TP / predictions of the class, or 0 without any.

    The classes are those of `f1`.
    """

    def per_class(self, hits: Tensor, predicted: Tensor, true: Tensor) -> Tensor:
        return hits / predicted


@register("metric", "recall")
@dataclass(frozen=True, kw_only=True)
class Recall(OfCounts):
    """Macro recall: mean over the classes or labels of TP / samples of the class, or 0 without any.

    The classes are those of `f1`.
    """

    def per_class(self, hits: Tensor, predicted: Tensor, true: Tensor) -> Tensor:
        return hits / true


@dataclass(frozen=True, kw_only=True)
class OfPositives(OfCounts):
    """Base class of metrics that score only the second of two classes, and average over more."""

    def of_counts(self, hits: Tensor, predicted: Tensor, true: Tensor) -> Tensor:
        scores = self.per_class(hits, predicted, true)
        return scores[1] if self.targets.classes == 2 else scores.nanmean()


@register("metric", "binary_f1")
@dataclass(frozen=True, kw_only=True)
class BinaryF1(OfPositives):
    """F1 of the second of two classes, the positive one: 2 TP / (2 TP + FP + FN).

    NaN if that class occurs in neither the targets nor the predictions.
    """

    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes", "masks")

    display_name = "binary F1"

    def __post_init__(self) -> None:
        if self.targets.kind in self.target_types and self.targets.classes != 2:
            raise SettingError(
                f"model.metrics 'binary_f1' is made for two classes, and the model has outputs for "
                f"{self.targets.classes}; choose 'f1'"
            )


@register("metric", "dice")
@dataclass(frozen=True, kw_only=True)
class Dice(OfPositives):
    """Dice score of a set's pixels, 2 TP / (2 TP + FP + FN): of the foreground, or the mean over 3 or more classes.

    Classes that occur in neither the masks nor the predictions are left out; NaN if none is left.
    """

    target_types: ClassVar[tuple[TargetKind, ...]] = ("masks",)

    display_name = "Dice"


@register("metric", "iou")
@dataclass(frozen=True, kw_only=True)
class Iou(OfPositives):
    """Intersection over union (Jaccard index) over all pixels of a set, TP / (TP + FP + FN), averaged as `dice` is."""

    target_types: ClassVar[tuple[TargetKind, ...]] = ("masks",)

    display_name = "IoU"

    def per_class(self, hits: Tensor, predicted: Tensor, true: Tensor) -> Tensor:
        return hits / (predicted + true - hits)
