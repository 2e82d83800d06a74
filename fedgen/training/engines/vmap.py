"""The vmap engine: one step of every client of the block at once, for any module that torch.func can vectorise."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor
from torch.func import grad_and_value, vmap

from fedgen.custom.seeding import is_seeded
from fedgen.machine import device as machine
from fedgen.machine.compilation import without_compilation
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.training.engine_interface import Task, Trained
from fedgen.training.engines.convolution_products import convolving_on
from fedgen.training.engines.lockstep import LockstepStep, StepGradients, in_lockstep
from fedgen.training.graphs import capture
from fedgen.training.graphs.step import FURTHER_TERM, GraphStep
from fedgen.training.graphs.step_graphs import StepGraphs

LARGEST_GRAPH_BYTES = 1 << 27
"""The size of a block's gradients up to which its step may be a CUDA graph; a larger one keeps a GPU busy."""


def per_client(loss: Callable[..., Tensor], common: bool) -> Callable[..., tuple[Tensors, Tensor]]:
    """Vectorise the gradient and value of loss(tensors, fixed, x, y, taken, drawn); `common` tensors are shared."""
    axis = None if common else 0
    return vmap(grad_and_value(loss), (axis, axis, 0, 0, 0, 0), randomness="different")


@register("engine", "vmap")
@dataclass(frozen=True, kw_only=True)
class Vmap:
    """Steps of all clients in lockstep through torch.func.vmap, for any module that it can vectorise."""

    engine_traits = ("per_sample",)

    def needs_seeds(self, model: Model) -> bool:
        return False  # such a model is refused

    def train(self, task: Task) -> Trained:
        with isolated_rng():
            if not is_seeded():
                seed_rng(0)  # for a module that has drawn nothing in its trial, and does now
            return in_lockstep(
                task,
                [
                    gradients_of(task.model, optimizer_step.objective, task.graphs)
                    for optimizer_step in task.optimizer_steps
                ],
            )


def gradients_of(model: Model, objective: TrainingObjective, graphs: StepGraphs | None = None) -> StepGradients:
    layout = model.layout
    trained_names = objective.trained(layout)

    def loss(trained: Tensors, fixed: Tensors, x: Tensor, y: Tensor, mask: Tensor, drawn: Tensor) -> Tensor:
        losses = objective.losses(partial(model.forward, {**trained, **fixed}), x, model.copy_if_needed(y), drawn)
        return (losses * mask).sum() / mask.sum().clamp_min(1)

    def compute(
        common: bool, rows: Tensor, x: Tensor, y: Tensor, counts: Tensor, drawn: Tensor, out: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the gradients[k, p] and the sums of the losses[k]."""
        real = torch.arange(x.shape[1], device=x.device) < counts[:, None]
        fixed = layout.view(rows[0] if common else rows)
        trained = {name: fixed.pop(name) for name in trained_names}
        with convolving_on(model.device), without_compilation():  # compiled code fails under vmap
            tensors, losses = per_client(loss, common)(trained, fixed, x, y, real, drawn)
        return torch.cat([tensors[name].reshape(len(x), -1) for name in trained_names], dim=1, out=out), losses * counts

    def write(step: LockstepStep) -> Tensor:
        if objective.term and not step.real.all():  # padding would enter the term's statistics of the batch
            return torch.cat([write_at_once(part) for part in step.without_padding()])
        return write_at_once(step)

    def write_at_once(step: LockstepStep) -> Tensor:
        step = step.padded_with_first()  # zeros may be no valid sample: a loss gives NaN, or a GPU's kernel asserts
        rows = step.rows[:1] if step.common else step.rows
        batch = step.x, step.y, step.counts, step.drawn
        if graphs is not None and graphs.are_used_on(model.device) and step.gradients.nbytes <= LARGEST_GRAPH_BYTES:
            obstacle = FURTHER_TERM if objective.term else ""
            recorded = GraphStep((model, objective.name), model.module, (model.loss_code,), obstacle=obstacle)
            gradients, sums = graphs.run(recorded, partial(compute, step.common), (rows, *batch), form=step.common)
            step.gradients.copy_(gradients)
            return sums
        x, y, counts, drawn = batch if model.device == HOST else map(Tensor.clone, batch)  # aligned as in a graph
        return compute(step.common, rows, x, y, counts, drawn, out=step.gradients)[1]

    return write


def graph_bytes(row_bytes: int, clients: int, shapes: int) -> int:
    """Estimate the graphs of steps of `clients` at once: a block's first step, and `shapes` kinds of later ones."""
    block_bytes = clients * row_bytes
    has_graphs = machine.GPU.type in capture.DEVICES and block_bytes <= LARGEST_GRAPH_BYTES
    return has_graphs * (row_bytes + block_bytes + shapes * 2 * block_bytes)
