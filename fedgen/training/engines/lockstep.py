"""Helpers for engines that train all clients of a block step by step together."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from fedgen.errors import SettingError
from fedgen.machine.device import to_device_of
from fedgen.parameters import Array
from fedgen.training.engine_interface import Task, Trained
from fedgen.training.loader import lockstep_batches
from fedgen.training.stepper import Stepper

StepGradients = Callable[["LockstepStep"], Tensor]
"""Writes step.gradients[k, p] of the mean loss of each client; returns the sums of losses[k]."""


@dataclass(frozen=True)
class LockstepStep:
    """One turn of a step for the k active clients: it reads rows[k, d], and writes the turn's gradients[k, p].

    Client i uses the first sizes[i] of x[k, b, ...], y[k, b] and drawn[k, b, ...]; `counts` is `sizes` on the device.
    `common` means that all rows still equal rows[0].
    """

    rows: Tensor
    gradients: Tensor
    x: Tensor
    y: Tensor
    sizes: Array
    counts: Tensor
    common: bool
    drawn: Tensor
    generators: Sequence[torch.Generator] = ()

    @property
    def real(self) -> Array:
        """The mask bool[k, b] of the samples that are not padding."""
        mask: Array = np.arange(self.y.shape[1]) < self.sizes[:, None]
        return mask

    def padded_with_first(self) -> LockstepStep:
        """Return the step with each client's first sample in place of its padding."""
        if self.real.all():
            return self
        is_real = torch.arange(self.y.shape[1], device=self.y.device) < self.counts[:, None]

        def pad(samples: Tensor) -> Tensor:
            return samples.where(is_real.view(*is_real.shape, *[1] * (samples.dim() - 2)), samples[:, :1])

        return replace(self, x=pad(self.x), y=pad(self.y))

    def without_padding(self) -> Iterator[LockstepStep]:
        """Split the step into steps of consecutive clients whose batches have one size."""
        ends = (np.flatnonzero(np.diff(self.sizes)) + 1).tolist()
        for first, last in pairwise([0, *ends, len(self.sizes)]):
            clients_of_size = slice(first, last)
            real = clients_of_size, slice(int(self.sizes[first]))
            yield LockstepStep(
                rows=self.rows[clients_of_size],
                gradients=self.gradients[clients_of_size],
                x=self.x[real],
                y=self.y[real],
                sizes=self.sizes[clients_of_size],
                counts=self.counts[clients_of_size],
                common=self.common,
                drawn=self.drawn[real],
                generators=self.generators[clients_of_size],
            )


def in_lockstep(task: Task, gradients_of: Sequence[StepGradients]) -> Trained:
    """Run all steps, with one gradient function per turn. Clients with fewer steps leave the stack early."""
    if task.model.layout.statistics or task.buffers:
        raise SettingError("training.engine: a module that training changes needs 'sequential' or 'reference'")
    order = longest_first(task.batches.sizes)
    stepper = Stepper(task, partial(reorder, order=order))
    rows = stepper.start.clone(memory_format=torch.contiguous_format)
    gradients = [rows.new_empty(len(rows), optimizer_step.size) for optimizer_step in task.optimizer_steps]
    sizes = task.batches.sizes if order is None else task.batches.sizes[order]
    counts = to_device_of(sizes, rows)  # once, as a GPU waits for every copy
    generators = _generators(task, order)
    draws = task.make_draws(range(len(rows)) if order is None else order.tolist())
    total = rows.new_zeros(len(rows), len(task.optimizer_steps))

    for number, (x, y) in enumerate(lockstep_batches(task.samples, task.batches, order)):
        active, width = y.shape[:2]
        step_sizes = sizes[:active, number]
        for place, optimizer_step in enumerate(task.optimizer_steps):
            if not optimizer_step.is_due(number):
                continue
            step = LockstepStep(
                rows=rows[:active],
                gradients=gradients[place][:active],
                x=x,
                y=y,
                sizes=step_sizes,
                counts=counts[:active, number],
                common=task.has_common_start and number == place == 0,
                drawn=draws.take(optimizer_step.objective, step_sizes.tolist(), width).to(x.device),
                generators=generators[:active],
            )
            total[:active, place].add_(gradients_of[place](step))
            stepper.step(optimizer_step, slice(active), step.rows, step.gradients, task.model.reach.unused)

    seen = np.stack([optimizer_step.count_samples(sizes) for optimizer_step in task.optimizer_steps], axis=1)
    losses = total / to_device_of(seen, total)
    if order is None:
        return Trained(rows, losses, stepper.state, task.batches.steps)
    back = to_device_of(order.argsort(), rows)
    state = {name: reorder(value, order.argsort()) for name, value in stepper.state.items()}
    return Trained(rows[back], losses[back], state, task.batches.steps)


def longest_first(sizes: Array) -> Array | None:
    """Return the order of the clients by falling number of steps, or None if they are sorted."""
    steps = (sizes > 0).sum(1)
    order: Array | None = np.argsort(-steps, kind="stable") if (steps[1:] > steps[:-1]).any() else None
    return order


def _generators(task: Task, order: Array | None) -> list[torch.Generator]:
    if task.seeds is None:
        return []
    return [torch.Generator().manual_seed(seed) for seed in reorder(task.seeds, order).tolist()]


def reorder(tensor: Tensor, order: Array | None) -> Tensor:
    return tensor if order is None else tensor[to_device_of(order, tensor)]
