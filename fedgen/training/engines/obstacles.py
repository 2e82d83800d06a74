"""Finds out what keeps an engine from training a model.

An *obstacle* is a phrase for the user, such as "it has running statistics". Each function returns the first obstacle
that it finds, or None. Those that take a batch x[s, ...], y[s] try the engine on it.
"""

import warnings
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import SettingError
from fedgen.machine.device import computing_in
from fedgen.machine.random_generator import evaluating, isolated_rng
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective
from fedgen.models.weights_on_demand import SavedModel
from fedgen.training.engines import stacked, vmap
from fedgen.training.engines.lockstep import StepGradients
from fedgen.training.engines.stacking_trial import draws_randomly, hooked_parameter, length_matters, matches_autograd

TRIAL_SAMPLES = 8
"""The number of samples on which a module is probed."""

DIVIDES_BY_WEIGHT = "its loss divides by the total weight of a batch, which model.class_weights does not"

GradientsOf = Callable[[Model, TrainingObjective], StepGradients]


def find_lockstep_obstacle(model: Model) -> str | None:
    """Find what rules out every engine that trains the clients of a block together."""
    if obstacle := find_shared_state(model):
        return obstacle
    if getattr(model.skeleton, "penalises_gradient", False):
        return "its objective has a gradient penalty"
    return DIVIDES_BY_WEIGHT if getattr(model.loss, "weigh_batch", None) else None


def find_shared_state(model: Model) -> str | None:
    """Find what the samples of a batch have in common besides the weights."""
    if model.changed:
        return f"training changes {next(iter(model.changed))!r} without a gradient"
    if model.layout.statistics:
        return "it has running statistics"
    if getattr(model.skeleton, "mixes_samples", False):
        return "the loss of a sample depends on the rest of its batch"
    if model.changing_attribute:
        return (
            f"training changes its attribute {model.changing_attribute!r}, which is reset for each client; "
            "register a buffer for what is to be kept"
        )
    if name := hooked_parameter(model.skeleton):
        return f"its parameter {name!r} has a hook on its gradient"
    if model.client_buffers:
        return f"training changes {model.client_buffers[0]!r}, which stays with each client"
    return None


def find_stacked_obstacle(model: Model, x: Tensor, y: Tensor) -> str | None:
    """Try the stacked engine, because even known layers may have options or wiring that it does not support."""
    if isinstance(model, SavedModel):  # which the engine's cache would keep in memory
        return "it does not know the layers of transformers"
    try:
        if model.has_gradients:
            return _compare_gradients(model, x, y, stacked.gradients_of)
        return _compare_stacked_loss(model, x[:TRIAL_SAMPLES], y[:TRIAL_SAMPLES])
    except KeyError as error:
        if "weight" not in str(error) and "bias" not in str(error):  # it names no parameter
            raise_if_bug()
        return "some parameters of its layers are not trained"
    except Exception as error:
        raise_if_bug()
        return _first_line(error)


def find_vmap_obstacle(model: Model, x: Tensor, y: Tensor, *, draws: bool, precision: str) -> str | None:
    """Try the vmap engine. `draws` is the result of `draws_in_training`."""
    if not model.has_gradients:
        return "it computes gradients, and the method needs none"
    if draws:
        return "it draws random numbers, which torch.func would draw for the whole block"
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        obstacle = _try_vmap_in_float32(model, x, y)
        if obstacle is None and precision == "bf16":
            obstacle = _try_vmap_in_bfloat16(model, x, y)
    if obstacle is None and any("batching rule" in str(each.message) for each in warned):
        return "vmap would take it client by client, and slower"
    return obstacle


def draws_in_training(model: Model, x: Tensor, y: Tensor) -> bool:
    """Return whether a training pass draws from torch's generator. Raises SettingError if it draws from another."""
    try:
        return draws_randomly(model, x, y)
    except SettingError:
        raise
    except Exception:  # training reports a module that fails
        raise_if_bug()
        return False


def _try_vmap_in_float32(model: Model, x: Tensor, y: Tensor) -> str | None:
    try:
        if obstacle := _compare_gradients(model, x, y, vmap.gradients_of):
            return obstacle
        return "what it makes of a sample depends on the length of the batch" if length_matters(model, x, y) else None
    except Exception as error:
        raise_if_bug()
        return f"vmap cannot take it: {_first_line(error)}"


def _try_vmap_in_bfloat16(model: Model, x: Tensor, y: Tensor) -> str | None:
    """Check only that it runs, as bfloat16 is too coarse to compare gradients. A GPU has other kernels for it."""
    try:
        with computing_in("bf16", model.device):
            for objective in model.objectives:  # a mismatch is expected, and must not end the trial
                gradients_of = vmap.gradients_of(model, objective)
                matches_autograd(model, x[:TRIAL_SAMPLES], y[:TRIAL_SAMPLES], objective, gradients_of)
    except Exception as error:
        raise_if_bug()
        return f'vmap cannot take it with training.precision = "bf16": {_first_line(error)}'
    return None


def _compare_gradients(model: Model, x: Tensor, y: Tensor, gradients_of: GradientsOf) -> str | None:
    for objective in model.objectives:
        if not matches_autograd(model, x[:TRIAL_SAMPLES], y[:TRIAL_SAMPLES], objective, gradients_of(model, objective)):
            return "its samples do not count one by one: others of the batch, or padding, change its gradients"
    return None


def _compare_stacked_loss(model: Model, x: Tensor, y: Tensor) -> str | None:
    """Compare the loss of the stacked layers with the module's, for a method that computes only losses."""
    row = model.row_of(model.module).detach()
    found = stacked.network_of(model).losses(row[None], x.numpy()[None], y.numpy()[None], np.ones((1, len(y)), bool))
    with torch.no_grad(), isolated_rng(), evaluating(model.module):
        expected = float(model.batch_loss(partial(model.forward, model.layout.view(row)), x, y))
    return None if np.isclose(found[0], expected, rtol=1e-4, atol=1e-6) else "its layers compute another loss"


def _first_line(error: Exception) -> str:
    return f"{type(error).__name__}: {str(error).partition('\n')[0]}"
