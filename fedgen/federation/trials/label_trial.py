"""Decides what the integer labels of a data set mean to the user's module and loss.

The decision is a `Numbering`, and there are three kinds:

- The labels are the values of a regression, such as ages.
- They are classes that the user's code takes unchanged, such as 0, 1, 2, or -1 and 1 for a hinge loss.
- They are classes on which the loss would fail, such as 1, 2, 3 for three outputs, and are renumbered from 0.

One label may also be *ignored*, as it marks samples without a class. `width` is the number of the module's outputs for
one sample. The caller asks `decide_by_settings` first, and runs the module for `decide_by_outputs` only if it must.

Much depends on what is known about the loss. There are three cases:

- It `takes_indices`, as a cross-entropy does: a label selects an output, so it must be below `width`.
- It `takes_values`, as a squared error does: a label is compared with the output, so it may be any number.
- It is the user's function, of which neither is known. It is then called to see on which labels it fails.
"""

import torch
from torch import Tensor

from fedgen import registry
from fedgen.contracts.targets import IGNORED
from fedgen.data.targets import MOST_TOKENS, VOID, describe_outputs
from fedgen.data.torch_sets.receiver import Numbering
from fedgen.errors import SettingError
from fedgen.federation.target_checks import target_types, target_types_of_measures
from fedgen.federation.trials.loss_trial import LossTrial
from fedgen.settings.experiment import Experiment

NO_CLASS_LABELS = (IGNORED, -1, VOID)
"""The usual labels of samples that have no class: -100, -1 and 255."""

MAX_CLASSES = MOST_TOKENS
"""A larger label is no class index, but for example an identifier."""

SIGNS = (-1, 1)
"""The labels of a binary task as a hinge loss takes them."""

REGRESSION = Numbering(labels=())
"""The decision that the labels are the values of a regression, and no classes."""


class LabelTrial:
    """Interprets labels for the loss and the metrics of an experiment. `labels` are always sorted and distinct."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._model_name = f"model.name {experiment.model.name!r}"
        self._loss = LossTrial(experiment.model.loss)
        self._has_custom_loop = experiment.training.fit is not None
        # The measures are the loss and then the metrics. Each supports "classes", "numbers" (a regression), or both.
        types_by_measure = target_types_of_measures(experiment)
        types_of_loss = types_by_measure[0]
        self._loss_supports_regression = "numbers" in types_of_loss and not self._loss.takes_indices
        self._all_measures_take_numbers = all("numbers" in types for types in types_by_measure)
        self._all_measures_take_classes = all("classes" in types for types in types_by_measure)

    @property
    def _can_train_regression(self) -> bool:
        """Whether the run could train on a regression. The metrics do not count here."""
        return self._loss_supports_regression and not needs_classes(self._experiment)

    def decide_by_settings(self, labels: tuple[int, ...]) -> Numbering | None:
        """Decide the cases that need no module, and return None for the others."""
        if self._can_train_regression and not self._all_measures_take_classes:
            return REGRESSION
        are_class_indices = labels == tuple(range(len(labels))) and self._loss.ignore_index not in labels
        may_be_values = self._loss.takes_values and len(labels) > 2  # such as ratings of 0 to 4 under a squared error
        if are_class_indices and not may_be_values:
            return Numbering(labels)
        return None

    def decide_by_outputs(self, labels: tuple[int, ...], outputs: object) -> Numbering:
        """Decide from the module's outputs for two samples, which are None if it has failed."""
        ignored = self._loss.ignore_index if self._loss.ignore_index in labels else None
        if not isinstance(outputs, Tensor) or outputs.dim() == 0:
            # The module gave no usable outputs, perhaps for lack of a GPU. Assume that it fits the labels.
            outputs = torch.zeros(2, self._guess_width(labels, ignored))
        width = outputs[0].numel()

        # 1. Labels on which a custom loss fails are renumbered.
        if not self._loss.takes_indices and self._loss.fails_because_of(labels, outputs):
            return self._renumber(labels, ignored, width)

        # 2. One label may mean "no class".
        if ignored is None:
            ignored = self._find_ignored_label(outputs, labels)
        class_labels = tuple(label for label in labels if label != ignored)
        if not class_labels:
            raise SettingError(f"data.dataset: all samples have the label {ignored}, which the loss ignores")

        # 3. A single output suggests a regression, unless the labels are those of a binary classifier.
        are_binary = set(class_labels) <= {0, 1} or class_labels == SIGNS
        if width == 1 and self._can_train_regression and not are_binary:
            if len(class_labels) > 2 or self._all_measures_take_numbers:
                return REGRESSION
            # There are two labels, such as 3 and 7, and a metric such as accuracy, whose threshold assumes 0 and 1.
            if self._loss.takes_values:
                return self._renumber(class_labels, ignored, width)

        # 4. The labels are classes.
        return self._keep_or_renumber(class_labels, ignored, width)

    def is_vector_regression(self, values: tuple[int, ...]) -> bool:
        """Return whether targets of several integers each, with these distinct values, are a regression."""
        if self._loss.takes_indices or not self._all_measures_take_numbers:
            return False
        negative_count = sum(value < 0 for value in values)  # a single one may mean "no class"
        if values == SIGNS or negative_count > 1:
            return True
        are_binary = set(values) <= {0, 1}
        return self._loss.takes_values and not are_binary

    def _guess_width(self, labels: tuple[int, ...], ignored: int | None) -> int:
        """Return the number of outputs that a module for these labels would have."""
        if self._loss.takes_values or labels == SIGNS:
            return 1
        largest = max((label for label in labels if label != ignored and label < MAX_CLASSES), default=0)
        return max(2, 1 + largest)

    def _keep_or_renumber(self, class_labels: tuple[int, ...], ignored: int | None, width: int) -> Numbering:
        """Keep the labels if they index the outputs, or if the user's code interprets them. Otherwise renumber them."""
        remarks = []
        if ignored is not None:
            remarks.append(f"built-in losses and metrics ignore the samples with label {ignored}")
        smallest, largest = class_labels[0], class_labels[-1]
        if smallest >= 0 and largest < min(_count_classes(width), MAX_CLASSES):
            all_classes = tuple(range(max(2, 1 + largest)))  # also those without a sample
            return Numbering(all_classes, ignored, remarks=tuple(remarks))

        # Some label has no output of its own number, such as 3 among 1, 2, 3 for three outputs.
        loop_takes_signs = self._has_custom_loop and width == 1 and class_labels == SIGNS
        if self._loss.takes_indices and not loop_takes_signs:
            return self._renumber(class_labels, ignored, width)

        has_output_for_each_label = len(class_labels) <= _count_classes(width)
        if has_output_for_each_label:
            mapping = _describe_mapping(class_labels, width)
            remarks.append(f"your code gets the labels unchanged; in built-in metrics and predictions, {mapping}")
        return Numbering(class_labels, ignored, remarks=tuple(remarks))

    def _find_ignored_label(self, outputs: Tensor, labels: tuple[int, ...]) -> int | None:
        """Return the label that seems to mean "no class", such as -1 among -1, 0, 1, 2 for three outputs."""
        if len(labels) < 3 or self._loss.takes_values:
            return None
        width = outputs[0].numel()
        class_count = _count_classes(width)
        without_output = [label for label in labels if not 0 <= label < class_count]
        if len(without_output) != 1 or without_output[0] not in NO_CLASS_LABELS:
            return None
        candidate = without_output[0]

        if self._loss.takes_indices:  # it would fail on the candidate, but a custom loop may have its own loss
            are_shifted_classes = len(labels) == class_count  # such as -1, 0, 1 for three outputs
            is_ignored = self._has_custom_loop and self._loss.takes_logits and not are_shifted_classes
        else:
            has_more_labels_than_outputs = width > 1 and len(labels) > class_count
            is_ignored = has_more_labels_than_outputs or self._loss.is_zero_for(candidate, outputs)
        return candidate if is_ignored else None

    def _renumber(self, labels: tuple[int, ...], ignored: int | None, width: int) -> Numbering:
        """Number the labels from 0, as torch would fail on them. Raises SettingError if that does not help."""
        misfit = (
            f"the labels run from {labels[0]} to {labels[-1]}, which does not fit model.loss "
            f"{self._experiment.model.loss_name!r} and the {width} output{'s' * (width > 1)} of {self._model_name}"
        )
        has_too_few_outputs = len(labels) > _count_classes(width)
        would_ignore_a_class = self._loss.ignore_index in range(len(labels))
        no_class_labels = [label for label in NO_CLASS_LABELS if label in labels]
        if no_class_labels and (has_too_few_outputs or would_ignore_a_class):
            raise SettingError(
                f"{misfit}; if {no_class_labels[0]} marks samples without a class, set model.loss to "
                f"torch.nn.CrossEntropyLoss(ignore_index={no_class_labels[0]})"
            )
        if would_ignore_a_class and not has_too_few_outputs:  # the trial of the model reports too few outputs
            raise SettingError(f"{misfit}; number the labels from 0, or change the last layer")
        remark = f"{misfit}, so they are renumbered from 0: {_describe_mapping(labels, width)}"
        if self._has_custom_loop:
            remark += "; training.fit gets the new numbers"
        return Numbering(labels, ignored, renumbers=True, remarks=(remark,))


def _count_classes(width: int) -> int:
    """Return how many classes so many outputs distinguish. A single output stands for two."""
    return max(2, width)


def _describe_mapping(labels: tuple[int, ...], width: int) -> str:
    return f"the output scores label {labels[-1]}" if width == 1 else describe_outputs(labels)


def needs_classes(experiment: Experiment) -> bool:
    """Return whether the attack, the method or a wrapper cannot work on a regression."""
    training = experiment.training
    chosen = [("attack", experiment.byzantine.attack), ("method", training.method)]
    chosen += [("wrapper", wrapper) for wrapper in training.wrappers]
    for kind, choice in chosen:
        component_class = registry.find(kind, choice.name)
        if "numbers" not in target_types(kind, choice.name, component_class):
            return True
    return False
