"""Finds out how a loss treats integer labels: by recognising it, or else by calling it."""

import torch
from torch import Tensor
from torch.nn import functional

from fedgen.contracts.targets import IGNORED, Targets
from fedgen.custom.bugs import raise_if_bug
from fedgen.evaluation.losses import absolute_error, huber, mean_squared_error
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.torch_losses import CROSS_ENTROPY_LOSSES, TorchLoss
from fedgen.federation.measures import build_measure, find_measure
from fedgen.machine.random_generator import own_global_generators
from fedgen.settings.choice import Choice

_INDEX_LOSSES = (
    *CROSS_ENTROPY_LOSSES,
    functional.multi_margin_loss,
    functional.binary_cross_entropy,
    functional.binary_cross_entropy_with_logits,
)
"""The losses of torch whose integer targets can only be class indices."""


class LossTrial:
    """The loss that `model.loss` names. For an unknown one, both `takes_indices` and `takes_values` are false."""

    def __init__(self, setting: str | Choice) -> None:
        self._setting = setting
        self._loss = find_measure("loss", setting)

    @property
    def takes_logits(self) -> bool:
        """Whether the loss declares that it takes logits, as the built-in cross-entropy does."""
        return declared_traits(self._loss).takes_logits

    @property
    def takes_indices(self) -> bool:
        """Whether the loss is known to take its targets as class indices."""
        return self.takes_logits or getattr(self._loss, "function", None) in _INDEX_LOSSES

    @property
    def takes_values(self) -> bool:
        """Whether the loss is known to compare the outputs with the values of the targets, as a squared error does."""
        is_known = isinstance(self._loss, TorchLoss) or self._loss in (mean_squared_error, absolute_error, huber)
        return is_known and not self.takes_indices

    @property
    def ignore_index(self) -> int | None:
        """The label that the loss is known to ignore."""
        if isinstance(self._loss, TorchLoss):
            return self._loss.ignore_index if self._loss.function in CROSS_ENTROPY_LOSSES else None
        return IGNORED if self.takes_indices else None

    def fails_because_of(self, labels: tuple[int, ...], outputs: Tensor) -> bool:
        """Return whether the loss fails on the smallest or the largest of these labels, but works on 0 and 1."""
        return not self._works_on((min(labels), max(labels)), outputs) and self._works_on((0, 1), outputs)

    def is_zero_for(self, label: int, outputs: Tensor) -> bool:
        try:
            shifted_outputs = outputs + 0.5  # outputs of 0 could give a loss of 0 by accident
            return not self._compute((label, label), shifted_outputs).any()
        except Exception:  # the trial of the model reports it
            raise_if_bug()
            return False

    def _works_on(self, labels: tuple[int, ...], outputs: Tensor) -> bool:
        try:
            self._compute(labels, outputs)
        except Exception:
            raise_if_bug()
            return False
        return True

    def _compute(self, labels: tuple[int, ...], outputs: Tensor) -> Tensor:
        """Return the loss of the first sample's outputs with each of the labels."""
        targets = Targets("classes", len(labels), tuple(map(str, labels)))
        with own_global_generators(), torch.no_grad():
            loss = build_measure("loss", self._setting, targets)
            losses: Tensor = loss(outputs[[0] * len(labels)], torch.tensor(labels))
            return losses
