"""Decides what the integer labels of a data set mean to the user's module and loss.

The decision is a `Numbering`, and there are three kinds:

- The labels are the values of a regression, such as ages.
- They are classes that the user's code takes unchanged, such as 0, 1, 2, or -1 and 1 for a hinge loss.
- They are classes on which the loss would fail, such as 1, 2, 3 for three outputs, and are renumbered from 0.

One label may also be *ignored*, as it marks samples without a class. `width` is the number of the module's outputs for
one sample, and the *measures* are the loss and the metrics.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from fedgen import registry
from fedgen.contracts.targets import IGNORED, Targets
from fedgen.custom.bugs import raise_if_bug
from fedgen.data.receiver import Numbering
from fedgen.data.targets import MOST_TOKENS, VOID, describe_outputs
from fedgen.errors import SettingError
from fedgen.evaluation.losses import absolute_error, huber, mean_squared_error
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.torch_losses import OF_CLASSES, TorchLoss
from fedgen.federation.checks import supported_kinds, target_types
from fedgen.federation.measures import build_measure, find_measure
from fedgen.machine.generator import own_global_generators
from fedgen.settings.experiment import Experiment

NO_CLASS_LABELS = (IGNORED, -1, VOID)
"""The usual labels of samples that have no class."""


_INDEX_LOSSES = (
    *OF_CLASSES,
    functional.multi_margin_loss,
    functional.binary_cross_entropy,
    functional.binary_cross_entropy_with_logits,
)
"""The losses of torch whose integer targets can only be class indices."""


REGRESSION = Numbering(labels=())
"""The decision that the labels are the values of a regression, and no classes."""


class LabelTrial:
    """Interprets labels for the loss and the metrics of an experiment. `labels` are always sorted and distinct."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._model_name = f"model.name {experiment.model.name!r}"
        self._target_types_by_measure = supported_kinds(experiment)  # of the loss, and then of each metric
        self._loss: Any = find_measure("loss", experiment.model.loss)

    @property
    def _loss_takes_indices(self) -> bool:
        """Whether the loss is known to take its targets as class indices."""
        return declared_traits(self._loss).takes_logits or getattr(self._loss, "function", None) in _INDEX_LOSSES

    @property
    def _loss_takes_values(self) -> bool:
        """Whether the loss is known to compare the outputs with the values of the targets."""
        is_known = isinstance(self._loss, TorchLoss) or self._loss in (mean_squared_error, absolute_error, huber)
        return is_known and not self._loss_takes_indices

    @property
    def _ignore_index(self) -> int | None:
        """The label that the loss is known to ignore."""
        if isinstance(self._loss, TorchLoss):
            return self._loss.ignore_index if self._loss.function in OF_CLASSES else None
        return IGNORED if self._loss_takes_indices else None

    @property
    def _allows_regression(self) -> bool:
        loss_supports_numbers = not self._loss_takes_indices and "numbers" in self._target_types_by_measure[0]
        return loss_supports_numbers and not needs_classes(self._experiment)

    def _all_measures_support(self, target_type: str) -> bool:
        return all(target_type in supported for supported in self._target_types_by_measure)

    def decide_by_settings(self, labels: tuple[int, ...]) -> Numbering | None:
        """Decide the cases that need no module, and return None for the others."""
        if self._allows_regression and not self._all_measures_support("classes"):
            return REGRESSION
        are_class_indices = labels == tuple(range(len(labels))) and self._ignore_index not in labels
        may_be_values = self._loss_takes_values and len(labels) > 2
        if are_class_indices and not may_be_values:
            return Numbering(labels)
        return None

    def decide_by_outputs(self, labels: tuple[int, ...], outputs: object) -> Numbering:
        """Decide from the module's outputs for two samples, which are None if it has failed."""
        # 1. Labels on which a custom loss fails are renumbered.
        ignored = self._ignore_index if self._ignore_index in labels else None
        if not isinstance(outputs, Tensor) or not outputs.dim():  # it may need a GPU; assume that the labels fit
            outputs = torch.zeros(2, self._guess_width(labels, ignored))
        width = outputs[0].numel()
        if not self._loss_takes_indices and not self._loss_accepts(outputs, labels):
            return self._renumber(labels, ignored, width)

        # 2. One label may mean "no class".
        if ignored is None:
            ignored = self._find_ignored_label(outputs, labels)
        class_labels = tuple(label for label in labels if label != ignored)
        if not class_labels:
            raise SettingError(f"data.dataset: all samples have the label {ignored}, which the loss ignores")

        # 3. A single output for labels that are not binary suggests a regression.
        if width == 1 and self._allows_regression and not _are_two_classes(class_labels):
            if len(class_labels) > 2 or self._all_measures_support("numbers"):
                return REGRESSION
            if self._loss_takes_values:  # a metric needs two classes, and its threshold assumes the labels 0 and 1
                return self._renumber(class_labels, ignored, width)
        return self._number_classes(class_labels, ignored, width)

    def _guess_width(self, labels: tuple[int, ...], ignored: int | None) -> int:
        """Return the number of outputs that a module for these labels would have."""
        if self._loss_takes_values or labels == (-1, 1):
            return 1
        largest = max((label for label in labels if label != ignored and label < MOST_TOKENS), default=0)
        return max(2, 1 + largest)

    def _number_classes(self, class_labels: tuple[int, ...], ignored: int | None, width: int) -> Numbering:
        """Keep the labels if they index the outputs, or if the user's code interprets them. Otherwise renumber them."""
        remarks = () if ignored is None else (f"built-in losses and metrics ignore the samples with label {ignored}",)
        are_output_indices = class_labels[0] >= 0 and class_labels[-1] < min(_count_classes(width), MOST_TOKENS)
        if are_output_indices:
            return Numbering(tuple(range(max(2, 1 + class_labels[-1]))), ignored, remarks=remarks)
        has_own_loop = self._experiment.training.fit is not None and width == 1 and class_labels == (-1, 1)
        if self._loss_takes_indices and not has_own_loop:
            return self._renumber(class_labels, ignored, width)
        mapping = (
            "your code gets the labels unchanged; in built-in metrics and predictions, "
            f"{_describe_mapping(class_labels, width)}"
        )
        if len(class_labels) > _count_classes(width):  # there is no output for each label, and so no mapping
            return Numbering(class_labels, ignored, remarks=remarks)
        return Numbering(class_labels, ignored, remarks=(*remarks, mapping))

    def is_vector_regression(self, values: tuple[int, ...]) -> bool:
        """Return whether targets of several integers each, with these distinct values, are a regression."""
        if self._loss_takes_indices or not self._all_measures_support("numbers"):
            return False
        cannot_be_classes = values == (-1, 1) or sum(value < 0 for value in values) > 1
        are_binary = set(values) <= {0, 1}
        return cannot_be_classes or (self._loss_takes_values and not are_binary)

    def _losses(self, outputs: Tensor, labels: tuple[int, ...]) -> Tensor:
        """Return the loss of the first outputs with each of the labels."""
        targets = Targets("classes", len(labels), tuple(map(str, labels)))
        with own_global_generators(), torch.no_grad():
            loss: Callable[[Tensor, Tensor], Tensor] = build_measure("loss", self._experiment.model.loss, targets)
            return loss(outputs[[0] * len(labels)], torch.tensor(labels))

    def _loss_accepts(self, outputs: Tensor, labels: tuple[int, ...]) -> bool:
        """Return whether the loss takes these labels. If it also fails on 0 and 1, they are not the cause."""

        def works(tried: tuple[int, ...]) -> bool:
            try:
                self._losses(outputs, tried)
            except Exception:
                raise_if_bug()
                return False
            return True

        return works((labels[0], labels[-1])) or not works((0, 1))

    def _find_ignored_label(self, outputs: Tensor, labels: tuple[int, ...]) -> int | None:
        """Return the one label without an output, if the user's loss or loop seems to take it for "no class"."""
        width = outputs[0].numel()
        class_count = _count_classes(width)
        without_output = [label for label in labels if not 0 <= label < class_count]
        if len(without_output) != 1 or len(labels) < 3 or self._loss_takes_values:
            return None
        candidate = without_output[0]
        if candidate not in NO_CLASS_LABELS:
            return None

        if self._loss_takes_indices:  # the loss would fail on it, but the user's own loop may have another loss
            has_own_loop = self._experiment.training.fit is not None and declared_traits(self._loss).takes_logits
            is_ignored = has_own_loop and len(labels) != class_count
        else:
            has_more_labels_than_outputs = width > 1 and len(labels) > class_count
            is_ignored = has_more_labels_than_outputs or self._has_zero_loss(outputs, candidate)
        return candidate if is_ignored else None

    def _has_zero_loss(self, outputs: Tensor, label: int) -> bool:
        try:
            shifted_outputs = outputs + 0.5  # outputs of 0 could give a loss of 0 by chance
            return not self._losses(shifted_outputs, (label, label)).any()
        except Exception:  # the trial of the model reports it
            raise_if_bug()
            return False

    def _renumber(self, labels: tuple[int, ...], ignored: int | None, width: int) -> Numbering:
        """Number the labels from 0, as torch would fail on them. Raises SettingError if that does not help."""
        misfit = (
            f"the labels run from {labels[0]} to {labels[-1]}, which does not fit model.loss "
            f"{self._experiment.model.loss_name!r} and the {width} output{'s' * (width > 1)} of {self._model_name}"
        )
        if len(labels) > _count_classes(width) or self._ignore_index in range(len(labels)):
            marker = next((label for label in NO_CLASS_LABELS if label in labels), None)
            if marker is not None:
                raise SettingError(
                    f"{misfit}; if {marker} marks samples without a class, set model.loss to "
                    f"torch.nn.CrossEntropyLoss(ignore_index={marker})"
                )
            if len(labels) <= _count_classes(width):
                raise SettingError(f"{misfit}; number the labels from 0, or change the last layer")
        remark = f"{misfit}, so they are renumbered from 0: {_describe_mapping(labels, width)}"
        if self._experiment.training.fit is not None:
            remark += "; training.fit gets the new numbers"
        return Numbering(labels, ignored, renumbers=True, remarks=(remark,))


def _count_classes(width: int) -> int:
    """Return how many classes so many outputs distinguish. A single output stands for two."""
    return max(2, width)


def _are_two_classes(labels: tuple[int, ...]) -> bool:
    return {*labels} <= {0, 1} or labels == (-1, 1)


def _describe_mapping(labels: tuple[int, ...], width: int) -> str:
    return f"the output scores label {labels[-1]}" if width == 1 else describe_outputs(labels)


def needs_classes(experiment: Experiment) -> bool:
    """Return whether the attack, the method or a wrapper cannot work on a regression."""
    training = experiment.training
    chosen = [("attack", experiment.byzantine.attack), ("method", training.method)]
    chosen += [("wrapper", wrapper) for wrapper in training.wrappers]
    return any("numbers" not in target_types(kind, each.name, registry.find(kind, each.name)) for kind, each in chosen)
