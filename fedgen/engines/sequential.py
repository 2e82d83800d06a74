"""The sequential engine: one client after another, parameters and gradients in two flat buffers, for large models."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from fedgen.basics.lazy import lazy_property
from fedgen.machine.device import HOST
from fedgen.machine.generator import own_generator
from fedgen.models.functional import TensorPlaces
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective, weight_losses
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.training.loader import client_batches
from fedgen.training.trainer import Task, Trained


@register("engine", "sequential")
@dataclass(frozen=True, kw_only=True)
class Sequential:
    """One preallocated model whose parameters and buffers are views of a flat row: any module, one client at a time."""

    def draws(self, model: Model) -> bool:
        return True

    def train(self, task: Task) -> Trained:
        rows = task.start.new_empty(task.start.shape)
        state = {name: value.clone() for name, value in task.optimizer_state.items()}
        buffers = {name: value.clone(memory_format=torch.contiguous_format) for name, value in task.buffers.items()}
        workspace = Workspace(task.model)
        arranged = partial(self.arrange, task.model)
        with own_generator():
            losses = [
                _train_one(task, client, workspace, arranged, rows, state, buffers) for client in range(len(rows))
            ]
        return Trained(rows, torch.stack(losses), state, task.batches.steps, buffers)

    def arrange(self, model: Model, x: Tensor) -> Tensor:
        """Convert x[s, ...] to its memory format. A GPU stays channels-first, to avoid transposing gradients."""
        return model.arrange(x) if model.device == HOST else x


class Workspace:
    """A module that clients use one after another. Its trained parameters are views of row[1, d]."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self.row = model.working_row[None]
        self._values = model.layout.view(self.row[0])
        self._take(model.scratch, model.places)

    def _take(self, module: nn.Module, places: TensorPlaces) -> None:
        self.module, self._places = module, places
        self.parameters = {name: places.parameters[name] for name in self.model.parameters.shapes}
        for name, parameter in self.parameters.items():
            parameter.data = self._values[name]

    @lazy_property
    def gradient(self) -> Tensor:
        """The buffer [1, p] for the flat gradient."""
        return self.row.new_empty(1, self.model.parameters.size)

    @lazy_property
    def _gradients(self) -> Tensors:
        return self.model.parameters.view(self.gradient[0])

    def begin(self, row: Tensor, buffers: Tensors) -> None:
        """Load a client's row[d] and its buffers, which training changes in place."""
        if self.model.remembers:
            fresh = self.model.fresh()
            self._take(fresh, TensorPlaces.of(fresh))
        self.forget()  # what a client that failed has left
        self.row[0] = row
        for name, buffer in self._places.buffers():
            if name in buffers:
                buffer.data = buffers[name]
            else:
                view = self._values.get(name)
                buffer.data = self.model.constant(name).clone() if view is None else view

    def train_only(self, own: Collection[str]) -> None:
        for name, parameter in self.parameters.items():
            parameter.requires_grad_(name in own)

    def forget(self) -> None:
        """Free the gradients: the next forward pass then works in their memory, which is still in the cache."""
        for parameter in self.parameters.values():
            parameter.grad = None

    def descend(self, lr: float, own: Collection[str]) -> None:
        """Take a plain SGD step of the parameters `own`, without copying their gradients."""
        gradients = {name: slope for name in own if (slope := self.parameters[name].grad) is not None}
        if gradients:
            torch._foreach_sub_([self._values[name] for name in gradients], [*gradients.values()], alpha=lr)

    def slope(self, own: Collection[str]) -> Tensor:
        """Return the flat gradient [1, p], zero outside the parameters `own`. The next call overwrites it."""
        gradients = {name: slope.to_dense() for name in own if (slope := self.parameters[name].grad) is not None}
        if others := [view for name, view in self._gradients.items() if name not in gradients]:
            torch._foreach_zero_(others)
        if self.model.device == HOST:
            for name, slope in gradients.items():
                torch.add(slope, 0.0, out=self._gradients[name])  # no -0, as where a sum begins with 0
        elif gradients:
            torch._foreach_copy_([self._gradients[name] for name in gradients], [*gradients.values()])
        return self.gradient


def _train_one(
    task: Task,
    client: int,
    workspace: Workspace,
    arranged: Callable[[Tensor], Tensor],
    rows: Tensor,
    states: Tensors,
    buffers: Tensors,
) -> Tensor:
    """Train one client into rows[client], and return its mean loss in each turn, with further scalars."""
    here = slice(client, client + 1)
    workspace.begin(task.start[client], {name: value[client] for name, value in buffers.items()})
    state = {name: value[here] for name, value in states.items()}
    task.seed(client)
    draws = task.draws([client])
    trained_names = [
        dict.fromkeys(optimizer_step.objective.trained(task.model.parameters))
        for optimizer_step in task.optimizer_steps
    ]
    workspace.train_only(trained_names[0])
    losses: list[list[Tensor]] = [[] for _ in task.optimizer_steps]
    for x, y in client_batches(task.samples, task.batches, client):
        x = arranged(x)
        for place, optimizer_step in enumerate(task.optimizer_steps):
            columns = optimizer_step.objective.columns
            if len(trained_names) > 1:
                workspace.train_only(trained_names[place])
            drawn = draws.take(optimizer_step.objective, [len(y)], len(y))[0].to(x.device)
            losses[place] += _backward(task, workspace, optimizer_step.objective, x, y, drawn)
            if task.plain(optimizer_step):
                workspace.descend(optimizer_step.optimizer.lr, trained_names[place])
            else:
                row, slope = workspace.row[:, columns], workspace.slope(trained_names[place])[:, columns]
                control = None if task.adjustment.control is None else task.adjustment.control[here, columns]
                task.adjustment.apply(slope, row, task.start[here, columns], control)
                optimizer_step.optimizer.step(row, slope, optimizer_step.own(state))
            workspace.forget()
    workspace.train_only(workspace.parameters)
    task.model.check_views(workspace.parameters)
    for name, value in buffers.items():
        value[client] = workspace.module.get_buffer(name)  # a module may have put another tensor in its place
    rows[client] = workspace.row[0]
    return torch.hstack([_total(of_turn, rows) for of_turn in losses]) / max(int(task.batches.sizes[client].sum()), 1)


def _backward(
    task: Task, workspace: Workspace, objective: TrainingObjective, x: Tensor, y: Tensor, drawn: Tensor
) -> list[Tensor]:
    """Accumulate the gradient of the batch's mean loss; returns the losses of each micro-batch."""
    size = len(y)
    parts = min(-(-size // (task.micro_batch_size or size)), size // task.model.smallest_batch)
    shares = objective.shares(y)
    if parts <= 1:
        losses = weight_losses(objective.losses(workspace.module, x, y, drawn), shares)
        (losses[:, 0] if objective.scalars else losses).mean().backward()
        return [losses.detach()]
    of_parts = []
    own_shares = [None] * parts if shares is None else shares.tensor_split(parts)
    for own, *part in zip(own_shares, *(whole.tensor_split(parts) for whole in (x, y, drawn)), strict=True):
        losses = weight_losses(objective.losses(workspace.module, *part), own)
        (losses.sum() / size).backward()
        of_parts.append(losses.detach())
    return of_parts


def _total(losses: list[Tensor], rows: Tensor) -> Tensor:
    """Sum the losses, step by step on the host and with two kernels on a GPU."""
    if losses and rows.device != HOST:
        return torch.cat(losses).sum(0, dtype=rows.dtype)
    total = rows.new_zeros(losses[0].shape[1:] if losses else ())
    for of_step in losses:
        total += of_step.sum(0)
    return total
