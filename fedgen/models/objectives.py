"""Training objectives: one loss of the model's outputs, or several for networks trained in alternation."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import count
from math import ceil
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from fedgen.errors import SettingError
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import DeviceNoise
from fedgen.parameters import Layout

Call = Callable[..., Tensor]
"""The forward pass of a module with some tensors."""

LossTerm = Callable[[Tensor, Tensor, Tensor], Tensor]
"""term(features[b, ...], outputs[b, ...], y[b]) -> [b]: a further loss, from the last layer's input and output."""


@dataclass(frozen=True)
class TrainingObjective:
    """One objective of a training step, with the trained columns of a row. `name` is "" if it is the only one.

    losses(call, x[b, ...], y[b], drawn[b, normals + uniforms]) -> [b], where `drawn` has fresh standard normal numbers,
    then uniform ones on [0, 1). weigh(y) -> [b] weights the samples, and `term` is the part that a method has added.
    With further `scalars` to report, `losses` returns [b, 1 + scalars], with the losses in the first column.
    """

    name: str
    columns: slice
    losses: Callable[[Call, Tensor, Tensor, Tensor], Tensor]
    normals: int = 0
    uniforms: int = 0
    weigh: Callable[[Tensor], Tensor] | None = None
    term: LossTerm | None = None
    scalars: tuple[str, ...] = ()

    def shares(self, y: Tensor) -> Tensor | None:
        """Return the factors [b], with mean 1, of the losses of a batch, or None if all are 1."""
        if self.weigh is None:
            return None
        weights = self.weigh(y).float()
        return weights / weights.mean()

    @property
    def prefix(self) -> str:
        """Begins the names of its optimiser's state."""
        return f"{self.name}." if self.name else ""

    def trained(self, layout: Layout) -> list[str]:
        """Names of the parameters that it trains."""
        first, last = self.columns.start, self.columns.stop
        return [name for name, (part, _) in layout.columns.items() if first <= part.start < last]


@dataclass(frozen=True)
class FurtherLoss:
    """A loss that a method adds to one objective, and that needs inputs of its own besides the clients' samples.

    Attributes:
        objective: The name of the objective.
        inputs: [n, steps, b, width], a row for each client and each sample of the objective's steps. If a client has
            more steps or a larger batch, the rows repeat.
        losses: losses(call, inputs[b, width]) -> [b]. A CUDA graph records it, so whatever differs between clients or
            rounds must be among the inputs.
    """

    objective: str
    inputs: Tensor
    losses: Callable[[Call, Tensor], Tensor]

    def added_to(self, objective: TrainingObjective) -> TrainingObjective:
        """Return an objective with this loss if it is the named one. The inputs then follow its numbers in `drawn`."""
        if objective.name != self.objective:
            return objective
        width = objective.normals + objective.uniforms

        def compute_losses(call: Call, x: Tensor, y: Tensor, drawn: Tensor) -> Tensor:
            return objective.losses(call, x, y, drawn[:, :width]) + self.losses(call, drawn[:, width:])

        return replace(objective, losses=compute_losses)

    def of_clients(self, clients: Iterable[int]) -> FurtherLoss:
        return replace(self, inputs=torch.stack([self.inputs[client] for client in clients]))

    def inputs_of(self, step: int, batch_size: int) -> Tensor:
        """Return the inputs [n, batch_size, width] of a step."""
        rows = self.inputs[:, step % self.inputs.shape[1]]
        if batch_size > rows.shape[1]:
            rows = rows.repeat(1, ceil(batch_size / rows.shape[1]), 1)
        return rows[:, :batch_size]


def weight_losses(losses: Tensor, shares: Tensor | None) -> Tensor:
    """Apply the factors of `TrainingObjective.shares` to losses[b]."""
    return losses if shares is None else losses * shares


@runtime_checkable
class AlternatingModel(Protocol):
    """A module that computes its own losses: forward(x, y, drawn, turn) -> losses[b]; see `TrainingObjective`.

    `turns` maps each turn to the name prefixes of the parameters that it trains. An optional method check_samples(x)
    raises SettingError for training samples that it cannot learn.
    """

    turns: Mapping[str, tuple[str, ...]]
    normals: int
    uniforms: int


def objectives_of(module: AlternatingModel, parameters: Layout) -> tuple[TrainingObjective, ...]:
    """Return the objectives of an alternating model. Each turn's parameters must be contiguous and not empty."""
    return tuple(
        TrainingObjective(turn, _columns(turn, prefixes, parameters), _asking(turn), module.normals, module.uniforms)
        for turn, prefixes in module.turns.items()
    )


def _asking(turn: str) -> Callable[[Call, Tensor, Tensor, Tensor], Tensor]:
    return lambda call, x, y, drawn: call(x, y, drawn, turn)


def _columns(turn: str, prefixes: tuple[str, ...], parameters: Layout) -> slice:
    parts = [part for name, (part, _) in parameters.columns.items() if name.startswith(prefixes)]
    if not parts:
        raise SettingError(
            f"model: turn {turn!r} trains no parameter; none that is trained begins with {' or '.join(prefixes)}: set "
            'model.trained = "all", or name the parameters of the turn so'
        )
    whole = slice(parts[0].start, parts[-1].stop)
    if whole.stop - whole.start != sum(part.stop - part.start for part in parts):
        raise SettingError(
            f"model: the parameters that turn {turn!r} trains must lie side by side; define the networks of a turn one "
            "after another"
        )
    return whole


class ObjectiveDraws:
    """The random numbers for the turns of n clients, from one generator per client with seeds[n]."""

    def __init__(self, seeds: list[int], device: torch.device = HOST, further_loss: FurtherLoss | None = None) -> None:
        self._device = device
        self._further_loss = further_loss
        self._further_steps = count()
        self._generators = [DeviceNoise(seed, device) for seed in seeds]

    def take(self, objective: TrainingObjective, sizes: list[int], width: int) -> Tensor:
        """Return `drawn`[k, width, ...] of the first k clients' next step, with the inputs of any further loss."""
        drawn = self._draw(objective, sizes, width)
        if self._further_loss is None or self._further_loss.objective != objective.name:
            return drawn
        return torch.cat([drawn, self._further_loss.inputs_of(next(self._further_steps), width)[: len(sizes)]], 2)

    def _draw(self, objective: TrainingObjective, sizes: list[int], width: int) -> Tensor:
        """Draw [k, width, normals + uniforms] for the first k clients, with zeros beyond each one's `sizes`."""
        shape = len(sizes), width, objective.normals + objective.uniforms
        drawn = (torch.zeros if shape[2] else torch.empty)(shape, device=self._device)  # no kernel for no numbers
        if not self._generators:  # going through the rows of a tensor takes its time
            return drawn
        for client_draws, generator, size in zip(drawn, self._generators, sizes, strict=False):
            client_draws[:size, : objective.normals] = generator.normal(size, objective.normals)
            client_draws[:size, objective.normals :] = generator.uniform(size, objective.uniforms)
        return drawn
