"""Measures for the numbers that custom code computes for a whole batch or set.

Evaluation passes one value per sample around, so each sample gets the number of its batch or set.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from fedgen import registry
from fedgen.custom.wrapped_functions import declared_by
from fedgen.evaluation.measure import Measure, declared_traits, mean


class Scalar(Measure):
    """The base of these measures. A call gives the number of a batch to each of its samples."""

    def __init__(self, lower_is_better: bool | None) -> None:
        vars(self).update(lower_is_better=lower_is_better)

    def __call__(self, value: Tensor, y: Tensor) -> Tensor:
        return value.expand(len(y))

    def leaves_out(self, values: Tensor) -> bool:
        """Return whether `finish` leaves out some of these values, because they are undefined."""
        return False

    def total_weight(self, values: Tensor) -> Tensor | None:
        """Return the weight of a set in a mean over sets, or None if that is its number of samples."""
        return None


class BatchMetric(Scalar):
    """A metric whose mean weights the batches by their sizes, and leaves out those for which it is NaN.

    >>> BatchMetric(False).finish(torch.tensor([1.0, 1.0, torch.nan, 4.0]))
    tensor(2.)
    """

    def finish(self, values: Tensor) -> Tensor:
        return mean(values[~values.isnan()])

    def leaves_out(self, values: Tensor) -> bool:
        return bool(values.isnan().any())


class WeightedScalar(Scalar):
    """A loss or metric that each batch gives as [value, weight]. Only a metric leaves out batches with NaN."""

    def __init__(self, lower_is_better: bool | None, is_loss: bool) -> None:
        super().__init__(lower_is_better)
        self._is_loss = is_loss

    def __call__(self, value: Tensor, y: Tensor) -> Tensor:
        number, weight = value
        return (torch.stack([number.where(weight != 0, 0) * weight, weight]) / len(y)).expand(len(y), 2)

    def finish(self, values: Tensor) -> Tensor:
        if self.leaves_out(values):
            values = values[~values[:, 0].isnan()]
        return values[:, 0].sum() / values[:, 1].sum()

    def leaves_out(self, values: Tensor) -> bool:
        return not self._is_loss and bool(values[:, 0].isnan().any())

    def total_weight(self, values: Tensor) -> Tensor:
        return values[:, 1].sum()


class SetScalar(Scalar):
    """A metric that was computed for a whole set. Each sample has [its value], or [its value, the set's weight]."""

    def __call__(self, value: Tensor, y: Tensor) -> Tensor:
        return value.expand(len(y), -1)

    def finish(self, values: Tensor) -> Tensor:
        return values[0, 0]

    def total_weight(self, values: Tensor) -> Tensor | None:
        return values[0, 1] if values.shape[1] == 2 else None


def leaves_out_batches(measure: object, values: Tensor) -> bool:
    """Return whether a metric is undefined for some batches of these values."""
    return isinstance(measure, Scalar) and measure.leaves_out(values)


def find_direction(function: object, name: str) -> bool | None:
    """Return whether a function's scalar is better if lower: as declared, as for a built-in one, or as a loss."""
    declared = declared_by(function, "lower_is_better", {})
    if isinstance(declared, Mapping) and name in declared:
        return bool(declared[name])
    for kind in ("metric", "loss"):
        if name in registry.places(kind):
            return declared_traits(registry.find(kind, name)).lower_is_better
    return True if name.endswith("loss") else None
