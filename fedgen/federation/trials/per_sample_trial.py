"""Decides how DP-SGD gets the gradient of each sample: for many at once with vmap, or in a pass for each."""

import torch
from torch import Tensor, nn

from fedgen.contracts.dataset import Dataset
from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import SettingError
from fedgen.federation.trials.model_checks import first_samples
from fedgen.machine.random_generator import generator_state, isolated_rng, seed_rng
from fedgen.models.model import Model
from fedgen.models.tensor_kinds import list_trained_parameters
from fedgen.privacy.dp_sgd import unfused_attention
from fedgen.training.engines.obstacles import (
    DIVIDES_BY_WEIGHT,
    draws_in_training,
    find_lockstep_obstacle,
    find_shared_state,
    find_vmap_obstacle,
)
from fedgen.training.engines.stacking_trial import draws_randomly, training_losses


def per_sample_engine(setting: str, model: Model, dataset: Dataset, precision: str) -> str:
    """Return "vmap" or "sequential". Raises SettingError if a sample could act on more than its own gradient."""
    x, y = first_samples(dataset, model)
    why_not_vmap = None
    if setting != "sequential":
        with unfused_attention():
            why_not_vmap = find_lockstep_obstacle(model) or find_vmap_obstacle(
                model, x, y, draws=draws_in_training(model, x, y), precision=precision
            )
        if not why_not_vmap:
            return "vmap"
    # The mean over a sample's tokens or pixels is a loss of its own. A weight of its class would cancel out.
    has_weighted_classes = getattr(model.loss, "weigh_batch", None) and y.dim() == 1
    if reason := find_shared_state(model) or (DIVIDES_BY_WEIGHT if has_weighted_classes else _find_leak(model, x, y)):
        raise SettingError(
            f"privacy.unit = 'sample' takes the gradient of each sample, which this model cannot give ({reason}); take "
            "another one, or normalise with GroupNorm or LayerNorm"
        )
    if setting == "vmap":
        raise SettingError(f"training.engine 'vmap' cannot train this model ({why_not_vmap}); use 'auto'")
    return "sequential"


def _find_leak(model: Model, x: Tensor, y: Tensor) -> str:
    """Describe how a sample acts on the weights or on the rest of its batch, or return ""."""
    if model.smallest_batch > 1:
        return "it fails on a batch of one sample"
    if not model.can_be_tried:
        return ""
    try:
        if name := _written_weight(model, x[:2], y[:2]):
            return f"training changes {name!r} without a gradient"
        if len(x) > 1 and _mixes_samples(model, x, y):
            return "the loss of a sample depends on the rest of its batch"
    except SettingError:
        raise
    except Exception:  # training reports a module that fails
        raise_if_bug()
    return ""


def _written_weight(model: Model, x: Tensor, y: Tensor) -> str:
    """Name a trained weight that a forward pass changes, or return "". `max_norm` may do so only later."""
    with model.trial_module() as module, isolated_rng():
        norms = {name: weight.norm() for name, weight in list_trained_parameters(module).items()}
        training_losses(model, module, x, y)
        for name, weight in list_trained_parameters(module).items():
            layer = module.get_submodule(name.rpartition(".")[0])
            is_bounded = isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None
            if is_bounded or weight.norm() != norms[name]:
                return name
    return ""


def _mixes_samples(model: Model, x: Tensor, y: Tensor) -> bool:
    """Compare the first sample's loss in batches that draw the same random numbers, and so give it the same dropout."""
    pairs = [([0, 0, 0, -1], [0, -1, -1, -1])]
    if not draws_randomly(model, x[:2], y[:2]):
        pairs.append(([0], [*range(len(x))]))
    for one, other in pairs:
        (loss, state), (other_loss, other_state) = (_first_loss(model, x[rows], y[rows]) for rows in (one, other))
        if state == other_state and not torch.allclose(loss, other_loss, rtol=1e-4, atol=1e-5):
            return True
    return False


def _first_loss(model: Model, x: Tensor, y: Tensor) -> tuple[Tensor, bytes]:
    """Return the first sample's loss in each objective, and the state of the generators after the pass."""
    with model.trial_module() as module, isolated_rng():
        seed_rng(model.seed)
        return training_losses(model, module, x, y)[:: len(x)].nan_to_num(), generator_state(x.device)
