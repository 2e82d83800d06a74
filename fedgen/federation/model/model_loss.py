"""Builds the loss and the metrics of a model on its device, and checks that they support the targets."""

from typing import Any

import torch

from fedgen.contracts.dataset import Dataset
from fedgen.custom.device_transfer import criterion_on
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError
from fedgen.evaluation.losses import WeighedCrossEntropy, balanced_weights, cross_entropy
from fedgen.federation.measures import KEYS, build_measure
from fedgen.federation.target_checks import check_target_types
from fedgen.settings.choice import Choice, name_of
from fedgen.settings.sections import ModelSection


def build_loss(section: ModelSection, dataset: Dataset, device: torch.device) -> Any:
    loss = build_checked_measure("loss", section.loss, dataset, device)
    has_options = section.class_weights is not None or section.label_smoothing > 0
    if loss is cross_entropy and has_options:
        pads_weights = section.class_weights == "balanced"  # which gives the weight 0 to a class that no sample has
        return WeighedCrossEntropy(_class_weights(section, dataset), section.label_smoothing, pads_weights)
    return loss


def _class_weights(section: ModelSection, dataset: Dataset) -> tuple[float, ...]:
    classes = dataset.targets.outputs
    may_have_more_outputs = names_custom_code(section.name)  # for classes that no sample has
    class_weights = section.class_weights
    if class_weights is None:
        return (1.0,) if may_have_more_outputs else (1.0,) * classes  # the loss applies a single weight to all outputs
    if class_weights == "balanced":
        return balanced_weights(dataset.y, classes)
    has_too_few = len(class_weights) < classes
    has_too_many = len(class_weights) > classes and not may_have_more_outputs
    if has_too_few or has_too_many:
        raise SettingError(
            f"model.class_weights: {len(class_weights)} numbers for {classes} classes; give one for each of "
            f"{', '.join(dataset.classes[:10])}{' ...' if classes > 10 else ''}, in this order"
        )
    return tuple(map(float, class_weights))


def build_checked_measure(kind: str, setting: str | Choice, dataset: Dataset, device: torch.device) -> Any:
    part = build_measure(kind, setting, dataset.targets)
    check_target_types(KEYS[kind], kind, str(name_of(setting)), part, dataset.targets)
    return criterion_on(part, device)
