"""The interface between the `Trainer` and its engines: an engine takes a `Task`, and returns `Trained`."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Protocol, runtime_checkable

import numpy as np
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.contracts import Samples
from fedgen.custom.origin import is_custom
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import seed_rng
from fedgen.models.model import Model
from fedgen.models.objectives import FurtherLoss, ObjectiveDraws, TrainingObjective
from fedgen.parameters import Array, Tensors
from fedgen.training.batches import Batches
from fedgen.training.graphs.step_graphs import StepGraphs
from fedgen.training.optimizers import (
    Adam,
    AdamW,
    Adjustment,
    FusedAdam,
    Optimizer,
    Sgd,
    for_objective,
    fuse_optimizer,
    step_without,
)

FUSED_PARAMETERS = 20_000_000
"""The number of trained parameters from which Adam's separate passes over them take a tenth of a step."""


@dataclass(frozen=True)
class Pace:
    """The `factor` on the learning rate of one objective, which takes a step on `every` k-th minibatch."""

    factor: float = 1.0
    every: int = 1


@dataclass(frozen=True)
class OptimizerStep:
    """One objective with its optimiser. Each minibatch gets one such step per objective: two for a GAN.

    With `every` above 1, only the minibatches 0, every, 2 every, ... of a round get it.
    """

    objective: TrainingObjective
    optimizer: Optimizer
    every: int = 1

    def is_due(self, batch: int) -> bool:
        return batch % self.every == 0

    def count_samples(self, sizes: Array) -> Array:
        """Return the number [...] of samples that it sees, at least 1, given the batch sizes [..., steps]."""
        counts: Array = np.maximum(sizes[..., :: self.every].sum(-1), 1)
        return counts

    @property
    def size(self) -> int:
        """The number p of columns that it trains."""
        return int(self.objective.columns.stop - self.objective.columns.start)

    def create_state(self, rows: Tensor) -> Tensors:
        """Create the initial optimiser state for rows[n, d], under the names that a task uses."""
        trained = rows[:, self.objective.columns]
        if type(self.optimizer) in (Adam, AdamW, FusedAdam):  # engines work on a copy, so its zeros need no memory
            zero = rows.new_zeros(())
            fresh = {name: zero.expand(like.shape) for name, like in self.optimizer.state(trained.to("meta")).items()}
        else:
            fresh = self.optimizer.state(trained)
        return {self.objective.prefix + name: value for name, value in fresh.items()}

    def extract_state(self, state: Tensors) -> Tensors:
        """Extract this step's part of a task's optimiser state, under the optimiser's own names."""
        prefix = self.objective.prefix
        return {name.removeprefix(prefix): value for name, value in state.items() if name.startswith(prefix)}

    def apply(self, rows: Tensor, gradients: Tensor, state: Tensors, unused: Collection[str] = ()) -> None:
        """Step rows[k, p] and state {name: [k, ...]} in place. A custom optimiser gets one client at a time."""
        if not is_custom(self.optimizer):
            step_without(self.optimizer, rows, gradients, state, unused)
            return
        for client in range(len(rows)):
            row = slice(client, client + 1)
            self.optimizer.step(rows[row], gradients[row], {name: value[row] for name, value in state.items()})


def optimizer_steps_of(
    model: Model,
    optimizer: Optimizer,
    objectives: Collection[str] | None = None,
    paces: Mapping[str, Pace] | None = None,
) -> tuple[OptimizerStep, ...]:
    """Return the optimiser steps of a minibatch: one for each named objective, or for every objective of the model."""
    is_large = model.parameters.size >= FUSED_PARAMETERS
    if len(model.objectives) > 1 or model.device != HOST or is_large:  # others keep their published results
        optimizer = fuse_optimizer(optimizer)
    steps = []
    for objective in model.objectives:
        if objectives is not None and objective.name not in objectives:
            continue
        pace = (paces or {}).get(objective.name, Pace())
        objective_optimizer = for_objective(optimizer, objective.name)
        if pace.factor != 1:
            objective_optimizer = objective_optimizer.scaled(pace.factor)
        steps.append(OptimizerStep(objective, objective_optimizer, every=pace.every))
    return tuple(steps)


@dataclass(frozen=True)
class Task:
    """The read-only input of an engine: the local training of n clients.

    Attributes:
        model: The model to train.
        start: [n, d], the weights from which each client starts.
        samples: The clients' training samples.
        batches: The samples of each client's minibatches.
        optimizer_steps: The optimiser steps that each minibatch gets: one, or one per network of a GAN.
        optimizer_state: {name: [n, p] or [n, 1]}, for the p columns that an optimiser step trains.
        adjustment: The proximal term, control variate and clipping that are applied to gradients.
        seeds: int64[n], for the module's own random numbers, as in dropout.
        buffers: {name: [n, ...]}, which change in training but are not sent.
        draw_seeds: int64[n], for the random inputs of the objectives, such as a GAN's latent vectors.
        micro_batch_size: The number of samples per forward pass, if gradients are accumulated.
        batch_size: The largest size to which a GPU may pad a group of texts.
        graphs: The CUDA graphs of the process, by default none.
        further_loss: A loss that one of the objectives includes, with the clients' inputs for it.
    """

    model: Model
    start: Tensor
    samples: Samples
    batches: Batches
    optimizer_steps: tuple[OptimizerStep, ...]
    optimizer_state: Tensors
    adjustment: Adjustment = field(default_factory=Adjustment)
    seeds: Tensor | None = None
    buffers: Tensors = field(default_factory=dict)
    draw_seeds: Tensor | None = None
    micro_batch_size: int | None = None
    batch_size: int = 1
    graphs: StepGraphs = field(default_factory=lambda: StepGraphs(is_enabled=False))
    further_loss: FurtherLoss | None = None

    def is_plain_sgd(self, optimizer_step: OptimizerStep) -> bool:
        """Return whether the optimiser step is plain SGD, w <- w - lr g."""
        adjustment = self.adjustment
        is_adjusted = adjustment.control is not None or adjustment.clip_norm is not None or adjustment.proximal
        return not is_adjusted and optimizer_step.optimizer == Sgd(lr=optimizer_step.optimizer.lr)

    @property
    def has_common_start(self) -> bool:
        """Whether all clients start from one row."""
        return self.start.stride(0) == 0 or len(self.start) == 1

    def make_draws(self, clients: Sequence[int]) -> ObjectiveDraws:
        """Return the random numbers that these clients draw for their objectives, starting at the first step."""
        seeds = [] if self.draw_seeds is None else [int(self.draw_seeds[client]) for client in clients]
        return ObjectiveDraws(seeds, self.start.device, self.further_loss and self.further_loss.of_clients(clients))

    def parts(self, count: int) -> list[Task]:
        """Split the task into tasks of `count` clients; the last may have fewer."""
        return [self._select(slice(first, first + count)) for first in range(0, len(self.start), count)]

    def _select(self, clients: slice) -> Task:
        control = self.adjustment.control
        return replace(
            self,
            start=self.start[clients],
            samples=replace(self.samples, index=self.samples.index[clients]),
            batches=self.batches.part(clients),
            optimizer_state={name: value[clients] for name, value in self.optimizer_state.items()},
            adjustment=replace(self.adjustment, control=None if control is None else control[clients]),
            seeds=None if self.seeds is None else self.seeds[clients],
            buffers={name: value[clients] for name, value in self.buffers.items()},
            draw_seeds=None if self.draw_seeds is None else self.draw_seeds[clients],
            further_loss=self.further_loss and self.further_loss.of_clients(range(len(self.start))[clients]),
        )

    def seed(self, client: int) -> None:
        """Seed the client's own random numbers. Engines call this inside `isolated_rng`."""
        if self.seeds is not None:
            seed_rng(int(self.seeds[client]))


@dataclass(frozen=True)
class Trained:
    """The result of local training, in new memory that the caller may modify.

    Attributes:
        rows: [n, d], the trained models.
        losses: [n, objectives], the mean loss of the samples, each measured before its step. An objective's
            further `scalars` follow its loss.
        optimizer_state: {name: [n, ...]}, the optimiser's state after the last step.
        steps: [n], the number of steps that each client took.
        buffers: {name: [n, ...]}, the buffers that training has changed.
        client_state: What clients keep until they train again. The trainer sets it, not the engine.
        metrics: {name: [n]}, such as the training loss. The trainer sets them.
        extras: As in `Update`.
    """

    rows: Tensor
    losses: Tensor
    optimizer_state: Tensors
    steps: Tensor
    buffers: Tensors = field(default_factory=dict)
    client_state: Tensors = field(default_factory=dict)
    metrics: Tensors = field(default_factory=dict)
    extras: dict[int, bytes] = field(default_factory=dict)


def train_in_parts(train: Callable[[Task], Trained], task: Task, count: int) -> Trained:
    """Train `count` clients at a time. Each result is copied to its place at once, so that no two are held."""
    whole: Trained | None = None
    for number, part in enumerate(task.parts(count)):
        trained = train(part)
        if whole is None:
            whole = with_leaves(trained, Tensor, lambda tensor: tensor.new_empty(len(task.start), *tensor.shape[1:]))
        clients = slice(number * count, (number + 1) * count)
        whole.rows[clients] = trained.rows
        whole.losses[clients] = trained.losses
        whole.steps[clients] = trained.steps
        for name, state in whole.optimizer_state.items():
            state[clients] = trained.optimizer_state[name]
        for name, buffer in whole.buffers.items():
            buffer[clients] = trained.buffers[name]
        del trained
    assert whole is not None
    return whole


@dataclass(frozen=True)
class SummedUpdates:
    """The weighted sum float64[d] of the updates, their L2 norms float64[n], and the losses [n, t]."""

    total: Tensor
    norms: Tensor
    losses: Tensor


class Engine(Protocol):
    """The interface of training engines. All agree with `reference` within float32 tolerance."""

    def needs_seeds(self, model: Model) -> bool:
        """Return whether training this model may draw random numbers, so that the task needs seeds."""

    def train(self, task: Task) -> Trained: ...


@runtime_checkable
class SummingEngine(Protocol):
    """An engine that can sum the clients' updates without materialising them."""

    def add(self, task: Task, shares: Tensor) -> SummedUpdates | None:
        """Train and sum the updates with weights shares float64[n]. Return None if the rows are needed after all."""


@runtime_checkable
class ClientByClient(Protocol):
    """An engine that takes all batches of a client before those of the next, and declares that with this attribute."""

    by_client: ClassVar[bool]


class PrivateEngine(Protocol):
    """Local DP-SGD steps, which replace those of an engine (fedgen/privacy/dp_sgd.py)."""

    @property
    def repeatable(self) -> bool:
        """Whether the noise follows from the experiment's seed."""

    @property
    def step_counts(self) -> Sequence[int]:
        """The number of steps of each task so far."""

    def steps(self, epochs: int | None, steps: int | None) -> int:
        """Return the number of steps per round for these settings of `[training]`."""

    def train(self, task: Task, counts: Tensor, steps: int, most: int) -> Trained:
        """Train clients with counts[n] samples for so many steps, `most` of them at once."""
