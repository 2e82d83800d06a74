"""Builds the client optimiser of an experiment."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.machine.device import HOST
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment
from fedgen.training.optimizers import Optimizer
from fedgen.training.torch_optimizers import TorchOptimizer, for_parameters


def client_optimizer(experiment: Experiment, model: Model, engine: str) -> Optimizer:
    """Build `training.optimizer`. Raises SettingError if one of torch cannot train as the experiment asks."""
    training = experiment.training
    name = training.optimizer.name
    optimizer: Optimizer = registry.build("optimizer", name, training.optimizer.params)
    if not isinstance(optimizer, TorchOptimizer):
        return optimizer
    start = f"training.optimizer {name!r}"
    if model.alternates:
        raise SettingError(f'{start} cannot train networks in alternation, as a GAN needs; write "adam" or "sgd"')
    if engine == "reference":
        raise SettingError(f"training.engine 'reference' takes only built-in optimisers, not {name!r}; use 'auto'")
    optimizer = replace(optimizer, skips_unused=training.skip_unused)
    fitted = partial(for_parameters, optimizer, name, model.parameters, device=model.device)
    try:
        return fitted(takes_steps=training.fit is None)
    except SettingError:
        if model.device != HOST or training.device == "cpu":
            raise
    return fitted(takes_steps=False)  # it may need a GPU, as with capturable=True, and is tried on one
