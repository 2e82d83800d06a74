"""The loss of a regression that is trained on standardised targets."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from fedgen.basics.scaling import Scaling
from fedgen.evaluation.measure import declared_traits
from fedgen.machine.device import constant


class StandardisedLoss:
    """A loss with the value of `inner` in the targets' units, and with its gradient on standardised numbers.

    Training thus takes the steps that it would take on standardised targets, and all that it reports is in their units.
    """

    def __init__(self, inner: Callable[[Tensor, Tensor], Tensor], scaling: Scaling) -> None:
        self.inner = inner
        self.mean: tuple[float, ...] = tuple(scaling.mean.tolist())
        self.deviation: tuple[float, ...] = tuple(scaling.deviation.tolist())
        vars(self).update(vars(declared_traits(inner)), weigh_batch=getattr(inner, "weigh_batch", None))

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        standardised = self.inner(self._standardise(outputs), self._standardise(targets))
        return self.inner(outputs.detach(), targets) + (standardised - standardised.detach())

    def _standardise(self, values: Tensor) -> Tensor:
        mean, deviation = (constant(each, values.device, values.dtype) for each in (self.mean, self.deviation))
        return ((values.reshape(len(values), -1) - mean) / deviation).reshape(values.shape)
