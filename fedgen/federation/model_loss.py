"""Builds the loss and the metrics of a model on its device, and checks that they support the targets."""

from __future__ import annotations

from typing import Any

import torch

from fedgen.contracts.dataset import Dataset
from fedgen.custom.moving import criterion_on
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError
from fedgen.evaluation.losses import WeighedCrossEntropy, balanced_weights, cross_entropy
from fedgen.federation.checks import check_target_types
from fedgen.federation.measures import KEYS, build_measure
from fedgen.settings.choice import Choice, name_of
from fedgen.settings.sections import ModelSection


def build_loss(section: ModelSection, dataset: Dataset, device: torch.device) -> Any:
    loss = build_checked_measure("loss", section.loss, dataset, device)
    setting = section.class_weights
    smoothing = section.label_smoothing
    if loss is not cross_entropy or (setting is None and not smoothing):
        return loss
    classes = dataset.targets.outputs
    is_custom = names_custom_code(section.name)  # such a module may have outputs for classes that no sample has
    if setting is None:
        return WeighedCrossEntropy((1.0,) * (1 if is_custom else classes), smoothing)
    class_weights = balanced_weights(dataset.y, classes) if setting == "balanced" else setting
    if len(class_weights) < classes or (len(class_weights) > classes and not is_custom):
        raise SettingError(
            f"model.class_weights: {len(class_weights)} numbers for {classes} classes; give one for each of "
            f"{', '.join(dataset.classes[:10])}{' ...' if classes > 10 else ''}, in this order"
        )
    return WeighedCrossEntropy(tuple(map(float, class_weights)), smoothing)


def build_checked_measure(kind: str, setting: str | Choice, dataset: Dataset, device: torch.device) -> Any:
    part = build_measure(kind, setting, dataset.targets)
    check_target_types(KEYS[kind], kind, str(name_of(setting)), part, dataset.targets)
    return criterion_on(part, device)
