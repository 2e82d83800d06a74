"""Builds the client optimiser of an experiment."""

from dataclasses import replace
from functools import partial

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.machine.device import HOST
from fedgen.models.model import Model
from fedgen.parameters import Layout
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
    if engine == "reference":
        raise SettingError(f"training.engine 'reference' takes only built-in optimisers, not {name!r}; use 'auto'")
    fit_optimizer = partial(_fit_to_model, optimizer, name, model)
    try:
        return fit_optimizer(takes_steps=training.fit is None)
    except SettingError:
        if model.device != HOST or training.device == "cpu":
            raise
    return fit_optimizer(takes_steps=False)  # it may need a GPU, as with capturable=True, and is tried on one


def _fit_to_model(optimizer: TorchOptimizer, name: str, model: Model, takes_steps: bool) -> TorchOptimizer:
    if not model.alternates:
        return for_parameters(optimizer, name, model.parameters, takes_steps, model.device)
    of_objectives = {}
    for objective in model.objectives:
        layout = Layout({key: model.parameters.shapes[key] for key in objective.trained(model.parameters)})
        of_objectives[objective.name] = for_parameters(optimizer, name, layout, takes_steps, model.device)
    return replace(of_objectives[model.objectives[0].name], of_objectives=of_objectives)
