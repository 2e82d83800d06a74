"""The vmap engine: one step of every client of the block at once, for any module that torch.func can vectorise."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor
from torch.func import grad_and_value, vmap

from fedgen.custom.seeding import is_seeded
from fedgen.machine.compilation import without_compilation
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.training.engine_interface import Task, Trained
from fedgen.training.engines.cuda_graphs import Recordings, convolving_on
from fedgen.training.engines.lockstep import LockstepStep, StepGradients, in_lockstep


def per_client(loss: Callable[..., Tensor], common: bool) -> Callable[..., tuple[Tensors, Tensor]]:
    """Vectorise the gradient and value of loss(tensors, fixed, x, y, taken, drawn); `common` tensors are shared."""
    axis = None if common else 0
    return vmap(grad_and_value(loss), (axis, axis, 0, 0, 0, 0), randomness="different")


@register("engine", "vmap")
@dataclass(frozen=True, kw_only=True)
class Vmap:
    """Steps of all clients in lockstep through torch.func.vmap, for any module that it can vectorise."""

    engine_traits = ("per_sample",)
    recordings: Recordings = field(default_factory=Recordings, init=False, repr=False, compare=False)

    def needs_seeds(self, model: Model) -> bool:
        return False  # such a model is refused

    def release_graphs(self) -> None:
        self.recordings.release()

    def train(self, task: Task) -> Trained:
        with isolated_rng():
            if not is_seeded():
                seed_rng(0)  # for a module that has drawn nothing in its trial, and does now
            return in_lockstep(
                task,
                [
                    gradients_of(task.model, optimizer_step.objective, self.recordings)
                    for optimizer_step in task.optimizer_steps
                ],
            )


def gradients_of(model: Model, objective: TrainingObjective, recordings: Recordings | None = None) -> StepGradients:
    layout = model.layout
    trained_names = objective.trained(layout)

    def loss(trained: Tensors, fixed: Tensors, x: Tensor, y: Tensor, mask: Tensor, drawn: Tensor) -> Tensor:
        losses = objective.losses(partial(model.forward, {**trained, **fixed}), x, model.copy_if_needed(y), drawn)
        return (losses * mask).sum() / mask.sum().clamp_min(1)

    def compute(common: bool, rows: Tensor, x: Tensor, y: Tensor, counts: Tensor, drawn: Tensor, out: Tensor) -> Tensor:
        real = torch.arange(x.shape[1], device=x.device) < counts[:, None]
        fixed = layout.view(rows[0] if common else rows)
        trained = {name: fixed.pop(name) for name in trained_names}
        with convolving_on(model.device), without_compilation():  # compiled code fails under vmap
            tensors, losses = per_client(loss, common)(trained, fixed, x, y, real, drawn)
        torch.cat([tensors[name].reshape(len(x), -1) for name in trained_names], dim=1, out=out)
        return losses

    def write(step: LockstepStep) -> Tensor:
        if objective.term and not step.real.all():  # padding would enter the term's statistics of the batch
            return torch.cat([write_at_once(part) for part in step.without_padding()])
        return write_at_once(step)

    def write_at_once(step: LockstepStep) -> Tensor:
        step = step.padded_with_first()  # zeros may be no valid sample: a loss gives NaN, or a GPU's kernel asserts
        rows = step.rows[:1] if step.common else step.rows
        inputs = (rows, step.x, step.y, step.counts, step.drawn)
        name = (model, objective.name, step.common)
        direct = partial(compute, step.common)  # a recording would keep the tensors that a term has captured
        if recordings is None or objective.term:
            losses = direct(*inputs, step.gradients)
        else:
            losses = recordings(name, direct, inputs, step.gradients)
        sums: Tensor = losses * step.counts
        return sums

    return write
