"""Finds the models of transformers that fedgen would train on something else than transformers does.

A new run is refused, and a stored one continues with a warning.
"""

from collections.abc import Iterator
from typing import Any

import torch

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import own_loss_recipe
from fedgen.errors import SettingError
from fedgen.federation.trials.model_checks import first_samples
from fedgen.machine.random_generator import evaluating, isolated_rng
from fedgen.models.hub.task_modules import LanguageModel, Outputs
from fedgen.models.inspection.last_position_trial import reads_last_position
from fedgen.models.inspection.padding_trial import SHORT
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment


def check_like_transformers(experiment: Experiment, model: Model, dataset: Dataset) -> None:
    if gaps := [*describe_gaps(experiment, model, dataset)]:
        raise SettingError("\n".join(gaps))


def describe_gaps(experiment: Experiment, model: Model, dataset: Dataset) -> Iterator[str]:
    """Yield each difference from transformers, with the settings that avoid it."""
    if experiment.training.compute_loss:
        return
    subject = f"model.name {experiment.model.name!r}"
    if _classifies_by_padding(model, dataset):
        yield (
            f"{subject} classifies a text by its last position, where fedgen puts padding; pad on the left: "
            + own_loss_recipe('DataCollatorWithPadding(tokenizer), whose tokenizer has padding_side="left"')
        )
    reaches_routers = not experiment.training.fit and experiment.model.trained.name != "head"
    if reaches_routers and _has_balancing_loss(model, dataset):
        yield (
            f"{subject} asks for the balancing loss of its experts, which fedgen's losses lack; set "
            "output_router_logits=False in its configuration to train without it, or "
            + own_loss_recipe("DataCollatorForSeq2Seq(tokenizer)")
        )


def _classifies_by_padding(model: Model, dataset: Dataset) -> bool:
    module: Any = model.skeleton
    if not isinstance(module, Outputs):
        return False
    if not model.can_be_tried:
        return getattr(module.config, "summary_type", None) == "last" and dataset.kind != "tokens"
    return reads_last_position(model.module, first_samples(dataset, model)[0])


def _has_balancing_loss(model: Model, dataset: Dataset) -> bool:
    """Return whether the configuration asks for the logits of routers, and the model adds a loss of them to its own."""
    if not isinstance(model.skeleton, LanguageModel):
        return False
    config = model.skeleton.config.get_text_config()
    if not getattr(config, "output_router_logits", False):
        return False
    if not model.can_be_tried:
        return bool(getattr(config, "router_aux_loss_coef", True))
    tokens = first_samples(dataset, model)[0].flatten(1)[:1, :SHORT].clamp_min(0).contiguous()
    module: Any = model.module
    with torch.no_grad(), isolated_rng(), evaluating(module):
        with_it, without = (
            module(input_ids=tokens, labels=tokens, output_router_logits=asks).loss for asks in (True, False)
        )
    return bool(with_it.ne(without) & with_it.isfinite())
