"""The stacked engine: every client of a block in one product a layer, with backward written by hand."""

from dataclasses import dataclass
from functools import lru_cache, partial
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.errors import SettingError
from fedgen.models.model import Model
from fedgen.models.objectives import LossTerm, TrainingObjective
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.training.engine_interface import Task, Trained
from fedgen.training.engines.lockstep import LockstepStep, StepGradients, in_lockstep
from fedgen.training.engines.sequential import Sequential
from fedgen.training.engines.stacked_losses import Objective, objective_of
from fedgen.training.layers import LAYERS, Arrays, Draws, Dropout, Layer


@register("engine", "stacked")
@dataclass(frozen=True, kw_only=True)
class Stacked:
    """Batched matrix products over the block, for sequences of known layers.

    While all clients still hold the start row, the forward pass is one product over all their samples. A GAN has
    no stacked form, and is handed to the sequential engine.
    """

    engine_traits: ClassVar[tuple[str, ...]] = ("host_only", "losses_only")

    def needs_seeds(self, model: Model) -> bool:
        return model.alternates or network_of(model).draws

    def train(self, task: Task) -> Trained:
        if task.model.alternates:
            return Sequential().train(task)
        with np.errstate(all="ignore"):  # admission rejects a client that diverges
            return in_lockstep(
                task, [gradients_of(task.model, optimizer_step.objective) for optimizer_step in task.optimizer_steps]
            )


def gradients_of(model: Model, objective: TrainingObjective) -> StepGradients:
    """Return the gradient function of an objective. Raises SettingError if the model has no stacked form."""
    head = _find_head(model) if objective.term else (0, 0)
    return partial(network_of(model).gradients_of, term=objective.term, head=head)


def _find_head(model: Model) -> tuple[int, int]:
    """Return the indices of the layers whose inputs and whose outputs a loss term gets (see `features.py`)."""
    prefixes = [prefix for prefix, _ in leaves_of(model.module)]
    head = [index for index, prefix in enumerate(prefixes) if any(name.startswith(prefix) for name in model.last_layer)]
    return head[0], head[0] if len(head) == 1 else len(prefixes) - 1


@dataclass(frozen=True)
class StackedNetwork:
    """A sequence of stacked layers and its objective. `first` indexes the first trained layer."""

    layers: tuple[Layer, ...]
    first: int
    objective: Objective
    columns: dict[str, tuple[slice, tuple[int, ...]]]

    @property
    def draws(self) -> bool:
        return any(isinstance(layer, Dropout) for layer in self.layers)

    def gradients_of(self, step: LockstepStep, term: LossTerm | None = None, head: tuple[int, int] = (0, 0)) -> Tensor:
        """Write the gradients of a step, and return the sums of its losses [k]."""
        parameters = self.views(step.rows[:1] if step.common else step.rows)
        targets = self.views(step.gradients)
        x = step.x.numpy()
        real = step.real
        saved = []
        draws = Draws(step.generators, step.sizes)
        weights = real / step.sizes[:, None].astype(np.float32)
        extra: Array | float = 0.0
        added: dict[int, Array] = {}  # layer -> the term's gradient at its output
        for place, layer in enumerate(self.layers):
            inputs, (x, for_backward) = x, layer.forward(parameters, x, draws)
            saved.append(for_backward)
            if place == head[0]:
                features = inputs
            if term and place == head[1]:
                extra, added[head[0] - 1], added[place] = _differentiate(term, features, x, step, weights)
        losses, dy = self.objective(x, step.y.numpy())
        dy *= weights.reshape(*weights.shape, *[1] * (dy.ndim - 2))
        for place in reversed(range(self.first, len(self.layers))):
            dy = dy + added[place] if place in added else dy
            dx = self.layers[place].backward(parameters, saved[place], dy, targets, place > self.first)
            dy = dy if dx is None else dx
        return torch.from_numpy(((losses + extra) * real).sum(1))

    def losses(self, rows: Tensor, x: Array, y: Array, real: Array) -> Array:
        """Return the evaluation losses float64[n] of rows[n, d], averaged over the samples real[n, b]."""
        parameters = self.views(rows)
        nothing = Draws((), np.zeros(0))
        for layer in self.layers:
            if not isinstance(layer, Dropout):
                x, _ = layer.forward(parameters, x, nothing)
        values, _ = self.objective(x, y)
        means: Array = (values.astype(np.float64) * real).sum(1) / real.sum(1)
        return means

    def views(self, rows: Tensor) -> Arrays:
        array = rows.numpy()
        return {name: array[:, part].reshape(len(array), *shape) for name, (part, shape) in self.columns.items()}


def _differentiate(term: LossTerm, features: Array, outputs: Array, step: LockstepStep, weights: Array) -> list[Array]:
    """Return a term's values [n, b], and the gradients of their weighted sum in the features and the outputs.

    The term may use statistics of its batch, so it gets the samples of one client at a time, without padding.
    """
    inputs = [torch.tensor(each, requires_grad=True) for each in (features, outputs)]
    with torch.enable_grad():
        batches = zip(step.sizes.tolist(), *inputs, step.y, strict=True)
        terms = [term(*(part[:size] for part in batch)).flatten().expand(size) for size, *batch in batches]
        values = torch.stack([nn.functional.pad(each, (0, weights.shape[1] - len(each))) for each in terms])
        total = (values * torch.from_numpy(weights)).sum()
    return [each.detach().numpy() for each in (values, *torch.autograd.grad(total, inputs, materialize_grads=True))]


@lru_cache(maxsize=8)
def network_of(model: Model) -> StackedNetwork:
    """Build the stacked form of a model. Raises SettingError if a layer or the loss has none."""
    leaves = leaves_of(model.module, "")
    layers = tuple(_layer(leaf, prefix) for prefix, leaf in leaves)
    trained = [place for place, (_, leaf) in enumerate(leaves) if list(leaf.parameters())]
    objective = objective_of(model.loss)
    if objective is None:
        raise SettingError("training.engine 'stacked' does not know this model.loss; use engine 'vmap'")
    return StackedNetwork(layers, trained[0], objective, model.layout.columns)


def leaves_of(module: nn.Module, prefix: str = "") -> list[tuple[str, nn.Module]]:
    """Flatten nested sequences into (prefix of parameter names, layer)."""
    if type(module).forward is not nn.Sequential.forward:
        return [(prefix, module)]
    # Not named_children: it leaves out a layer that is used a second time.
    children = [(name, child) for name, child in module._modules.items() if child is not None]
    return [leaf for name, child in children for leaf in leaves_of(child, f"{prefix}{name}.")]


def _layer(module: nn.Module, prefix: str) -> Layer:
    if type(module) not in LAYERS:
        raise SettingError(
            f"training.engine 'stacked' has no layer {type(module).__name__}; known: "
            f"{', '.join(sorted(each.__name__ for each in LAYERS))}; use engine 'vmap' or 'sequential'"
        )
    return LAYERS[type(module)](module, prefix)
