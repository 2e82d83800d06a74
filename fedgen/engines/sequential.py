"""The sequential engine: one client after another, parameters and gradients in two flat buffers, for large models."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import ClassVar
from weakref import WeakSet

import torch
from torch import Tensor, nn

from fedgen.basics.lazy import lazy_property
from fedgen.basics.used_settings import CHANGED_ATTRIBUTE, mark_used
from fedgen.machine.device import HOST
from fedgen.machine.generator import own_generator
from fedgen.models.attributes import first_changed_attribute, memory_of
from fedgen.models.functional import TensorPlaces
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective, weight_losses
from fedgen.models.tensor_kinds import tensor_of
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.training.loader import client_batches
from fedgen.training.trainer import Task, Trained

_USED_MODULES = WeakSet[nn.Module]()
"""The modules whose plain attributes a client may have changed, unlike the trial. No other client gets one."""


@register("engine", "sequential")
@dataclass(frozen=True, kw_only=True)
class Sequential:
    """One preallocated model whose parameters and buffers are views of a flat row: any module, one client at a time."""

    by_client: ClassVar[bool] = True

    def draws(self, model: Model) -> bool:
        return True

    def train(self, task: Task) -> Trained:
        rows = task.start.new_empty(task.start.shape)
        state = {name: value.clone() for name, value in task.optimizer_state.items()}
        buffers = {name: value.clone(memory_format=torch.contiguous_format) for name, value in task.buffers.items()}
        workspace = Workspace(task.model)
        arranged = partial(self.arrange, task.model)
        with own_generator(), workspace.guard:
            losses = [
                _train_one(task, client, workspace, arranged, rows, state, buffers) for client in range(len(rows))
            ]
        return Trained(rows, torch.stack(losses), state, task.batches.steps, buffers)

    def arrange(self, model: Model, x: Tensor) -> Tensor:
        """Convert x[s, ...] to its memory format. A GPU stays channels-first, to avoid transposing gradients."""
        return model.arrange(x) if model.device == HOST else x


class Workspace:
    """A module that clients use one after another. Its trained parameters are views of row[1, d].

    `guard` is a context that checks the module's frozen parameters when it ends.
    """

    def __init__(self, model: Model) -> None:
        self.model = model
        self.row = model.working_row[None]
        self._values = model.layout.view(self.row[0])
        self.guard = ExitStack()
        self._take(model.scratch, model.places)

    def _take(self, module: nn.Module, places: TensorPlaces) -> None:
        if self.model.policy.is_checked:
            self.guard.close()
            self.guard.enter_context(self.model.guard_frozen("training", module))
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
        """Load a client's row[d] and the tensors that it keeps, which training changes in place."""
        if self.model.remembers or self.module in _USED_MODULES:
            fresh = self.model.fresh()
            self._take(fresh, TensorPlaces.of(fresh))
        self.forget()  # what a client that failed has left
        self.row[0] = row
        own = buffers | {name: form.loaded(self._values[name]) for name, form in self.model.changed.items()}
        for name, buffer in self._places.buffers():
            value = own.pop(name, self._values.get(name))
            buffer.data = self.model.constant(name).clone() if value is None else value
        for name, value in own.items():
            self.module.get_parameter(name).data = value
        if self.model.policy.is_checked and not self.model.remembers:
            self._memory = memory_of(self.module)
            _USED_MODULES.add(self.module)

    def finish(self) -> Tensor:
        """Return the client's row[d], after checking that it holds everything that training has changed."""
        model = self.model
        self.train_only(self.parameters)
        model.check_views(self.parameters)
        if not model.policy.is_checked:
            return self.row[0]
        model.check_buffers("training", self.module)
        for name in model.layout.of_statistics.shapes:  # the module may have put another tensor in its place
            tensor = tensor_of(self.module, name).detach()
            if name in model.changed:
                self._values[name].copy_(model.changed[name].stored(tensor))
            elif tensor.data_ptr() != self._values[name].data_ptr():
                self._values[name].copy_(tensor)
        if not model.remembers:
            if attribute := first_changed_attribute(self._memory, memory_of(self.module)):
                mark_used(CHANGED_ATTRIBUTE + attribute)
            else:
                _USED_MODULES.discard(self.module)
        return self.row[0]

    def backward(self, loss: Tensor) -> None:
        """Accumulate the gradients of the trained parameters, and of no tensor of the user's."""
        if self.model.reach.outside:
            loss.backward(inputs=[each for each in self.parameters.values() if each.requires_grad])
        else:
            loss.backward()
        if self.model.policy.is_checked:
            self._take_replaced()

    def _take_replaced(self) -> None:
        """Copy into the row the values that a pass has assigned to `parameter.data`, as a norm constraint does."""
        for name, parameter in self.parameters.items():
            view = self._values[name]
            if parameter.data_ptr() == view.data_ptr():
                continue
            is_alike = (parameter.shape, parameter.dtype) == (view.shape, view.dtype)
            if is_alike and parameter.untyped_storage().data_ptr() != view.untyped_storage().data_ptr():
                parameter.data = view.copy_(parameter.detach())  # `finish` reports the others

    def train_only(self, own: Collection[str]) -> None:
        for name, parameter in self.parameters.items():
            parameter.requires_grad_(name in own)

    def forget(self) -> None:
        """Free the gradients: the next forward pass then works in their memory, which is still in the cache."""
        for parameter in self.parameters.values():
            parameter.grad = None

    @property
    def unreached(self) -> set[str]:
        """The names of the parameters without a gradient."""
        return {name for name, parameter in self.parameters.items() if parameter.grad is None}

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
    for number, (x, y) in enumerate(client_batches(task.samples, task.batches, client)):
        x = arranged(x)
        for place, optimizer_step in enumerate(task.optimizer_steps):
            if not optimizer_step.is_due(number):
                continue
            columns = optimizer_step.objective.columns
            if len(trained_names) > 1:
                workspace.train_only(trained_names[place])
            drawn = draws.take(optimizer_step.objective, [len(y)], len(y))[0].to(y.device)
            losses[place] += _backward(task, workspace, optimizer_step.objective, x, y, drawn)
            if task.plain(optimizer_step):
                workspace.descend(optimizer_step.optimizer.lr, trained_names[place])
            else:
                row, slope = workspace.row[:, columns], workspace.slope(trained_names[place])[:, columns]
                control = None if task.adjustment.control is None else task.adjustment.control[here, columns]
                task.adjustment.apply(slope, row, task.start[here, columns], control)
                optimizer_step.apply(row, slope, optimizer_step.own(state), task.without_gradient(workspace.unreached))
            workspace.forget()
    rows[client] = workspace.finish()
    for name, value in buffers.items():
        value[client] = tensor_of(workspace.module, name).detach()  # which the module may have replaced
    seen = [int(optimizer_step.samples(task.batches.sizes[client])) for optimizer_step in task.optimizer_steps]
    return torch.hstack([_total(of_turn, rows) / count for of_turn, count in zip(losses, seen, strict=True)])


def _backward(
    task: Task, workspace: Workspace, objective: TrainingObjective, x: Tensor, y: Tensor, drawn: Tensor
) -> list[Tensor]:
    """Accumulate the gradient of the batch's mean loss; returns the losses of each micro-batch."""
    size = len(y)
    parts = min(-(-size // (task.micro_batch_size or size)), size // task.model.smallest_batch)
    shares = objective.shares(y)
    if parts <= 1:
        losses = weight_losses(objective.losses(workspace.module, x, y, drawn), shares)
        workspace.backward((losses[:, 0] if objective.scalars else losses).mean())
        return [losses.detach()]
    of_parts = []
    own_shares = [None] * parts if shares is None else shares.tensor_split(parts)
    for own, *part in zip(own_shares, *(whole.tensor_split(parts) for whole in (x, y, drawn)), strict=True):
        losses = weight_losses(objective.losses(workspace.module, *part), own)
        workspace.backward(losses.sum() / size)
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
