"""One client's copy of the weights, which moves only by the messages that all clients have received.

In a step, each of n clients measures s directions z of the d weights w. All weights and their changes are whole
multiples of the grid's *unit* (see `grid`). A *pool* is a fixed set of directions from which every step chooses.
A direction is generated from its id and a *stream step*: the step itself, or always 0 with a pool.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from math import floor, fsum, sqrt

import numpy as np
import torch
from torch import Tensor

from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.spsa.audits import Trust
from fedgen.spsa.default_rate import AVERAGED_DERIVATIVES
from fedgen.spsa.directions import DIRECTIONS_PER_PASS, add_bytes, add_signs
from fedgen.spsa.gossip.commutative_step import add_units, compute_units
from fedgen.spsa.recipe import NORMAL_VALUES, Recipe
from fedgen.spsa.weight_grid import GRID_BITS, Grid
from fedgen.streams import Streams

GRID_WIDTH = 2 << GRID_BITS
"""The width of the grid in units, which bounds every step."""

GROWTH_INTERVAL = 64
"""The steps between checks whether the grid must grow. With a pool it never does, as the sums count units."""

CHUNK_SIZE = 1 << 20
"""The number of weights processed at a time, which bounds the temporary memory."""


@dataclass(frozen=True)
class SpsaMessages:
    """The messages that all clients received in a step: numbers[n, s] of clients[n], which are in ascending order."""

    clients: Array
    numbers: Array


@dataclass
class Replica:
    """A client's copy of the trained weights, with all else that follows from the messages so far.

    Attributes:
        recipe: The settings that all clients share.
        weights: float32[d], on the grid. They are changed in place. To measure n gossip peers at once, they are [n, d].
        grid: The values that weights may have.
        level: The level of the code, which sets the scale of the numbers (see `codes`).
        trust: The results of the audits.
        sums: int64[pool], the grid units moved along each direction of a pool.
        mean_square: With a measured rate, the moving average of the squared change of a weight at a rate of 1.
    """

    recipe: Recipe
    weights: Tensor
    grid: Grid
    level: int
    trust: Trust
    sums: Array
    mean_square: float = 0.0

    @classmethod
    def from_initial(cls, recipe: Recipe, weights: Tensor) -> Replica:
        """Start from the initial weights, which are rounded to the grid in place."""
        largest_weight = _find_largest_magnitude(weights)
        if recipe.rate and not recipe.bounded:  # the steps will add up to about one radius
            largest_weight = max(largest_weight, recipe.rate.radius)
        grid = Grid.around(largest_weight)
        while recipe.commutative and grid.limit < recipe.limit:
            grid = Grid(2 * grid.unit)
        _snap_in_place(weights, grid)
        return cls(
            recipe=recipe,
            weights=weights,
            grid=grid,
            level=recipe.code.choose_first_level(recipe.typical),
            trust=Trust.before_audits(len(recipe.counts)),
            sums=np.zeros(recipe.pool, np.int64),
        )

    @classmethod
    def from_pool_sums(cls, recipe: Recipe, weights: Tensor, sums: Array) -> Replica:
        """Build the replica of a late client from the initial weights and the sums of a pool, without a log."""
        replica = cls.from_initial(recipe, weights)
        if recipe.commutative:
            add_units(
                recipe,
                replica.grid,
                weights[None],
                steps=np.zeros_like(sums),
                directions=np.arange(len(sums)),
                units=sums[None],
            )
        else:
            replica._add_directions(0, {direction: units for direction, units in enumerate(sums.tolist()) if units})
        return replica

    def measure(self, step: int, client: int, compute_loss: Callable[[], float | Tensor]) -> tuple[Array, float]:
        """Return the numbers[s] that the client sends, and its mean loss. The weights are restored bit for bit."""
        eps = self._round_eps(step)
        unperturbed_loss = compute_loss() if self.recipe.one_sided else None
        losses = []
        for direction in self.recipe.choose_directions(step, [client])[0].tolist():
            self._perturb(self.weights, step, direction, eps, times=1)
            losses.append(compute_loss())
            if unperturbed_loss is None:
                self._perturb(self.weights, step, direction, eps, times=-2)
                losses.append(compute_loss())
                self._perturb(self.weights, step, direction, eps, times=1)
            else:
                self._perturb(self.weights, step, direction, eps, times=-1)
                losses.append(unperturbed_loss)
        all_losses = torch.stack([torch.as_tensor(loss, dtype=torch.float64) for loss in losses])
        loss_pairs = on_host(all_losses).numpy().reshape(-1, 2)  # the only wait for a GPU
        return self.quantise_derivatives(step, loss_pairs), float(loss_pairs.mean())

    def copy_perturbed(self, step: int, clients: Array) -> Tensor:
        """Return [n, s, 2, d], the weights at both ends of the difference along each direction of clients[n]."""
        eps = self._round_eps(step)
        directions = self.recipe.choose_directions(step, clients)
        copies = self.weights[..., None, None, :].expand(*directions.shape, 2, -1).clone()
        for direction, (plus, minus) in zip(directions.reshape(-1).tolist(), copies.flatten(0, 1), strict=True):
            self._perturb(plus, step, direction, eps, times=1)
            if not self.recipe.one_sided:
                self._perturb(minus, step, direction, eps, times=-1)
        return copies

    def build_perturbations(self, step: int, directions: Array) -> Tensor:
        """Return [s, 2, d], the changes to both ends of the difference along directions[s]. Adding them is exact."""
        eps = self._round_eps(step)
        changes = self.weights.new_zeros(len(directions), self.weights.shape[-1])
        for direction, row in zip(directions.tolist(), changes, strict=True):
            self._perturb(row, step, direction, eps, times=1)
        return torch.stack([changes, torch.zeros_like(changes) if self.recipe.one_sided else -changes], dim=1)

    def quantise_derivatives(self, step: int, losses: Array) -> Array:
        """Quantise the difference quotients of losses[..., 2]; 0 if a loss is not finite."""
        is_finite = np.all(np.isfinite(losses), axis=-1, keepdims=True)
        losses = np.where(is_finite, losses, 0.0)
        distance = self._round_eps(step) * (1 if self.recipe.one_sided else 2)
        derivatives = (losses[..., 0] - losses[..., 1]) / distance
        return self.recipe.code.encode(derivatives, self.level)

    def _round_eps(self, step: int) -> float:
        return self.grid.round_size(self.recipe.eps(step))

    def _perturb(self, weights: Tensor, step: int, direction: int, eps: float, times: int) -> None:
        """Apply weights[d] <- weights + times * eps * z, exactly."""
        recipe = self.recipe
        stream_step = recipe.find_stream_step(step)
        if recipe.distribution == "signs":
            add_signs(weights, recipe.seed, stream_step, [direction], _build_sign_table(times * eps))
        else:
            table = times * self.grid.snap(torch.from_numpy(NORMAL_VALUES * eps)).float()
            add_bytes(weights, recipe.seed, stream_step, direction, table)

    def apply(self, step: int, received: SpsaMessages) -> None:
        """Apply w <- w - lr (mean of derivative * direction + weight_decay w), unless nothing was received."""
        if len(received.clients) == 0:
            return
        recipe = self.recipe
        if recipe.commutative:
            self._apply_commutatively(step, received)
            return

        # 1. Combine the clients' derivatives into one for each direction. An audit of this step already counts.
        derivatives = recipe.code.decode(received.numbers, self.level)
        directions = recipe.choose_directions(step, received.clients)
        if recipe.is_audited(step):
            self.trust = self.trust.with_audit(received.clients, derivatives)
        client_weights = recipe.counts[received.clients] * self.trust.weigh(received.clients)
        combined = recipe.combine(derivatives, directions, client_weights)

        # 2. Move the weights by whole units of the grid, so that every client arrives at the same bits.
        lr = self._adapt_lr(step, list(combined.values()))
        if recipe.weight_decay:
            self._decay(step, lr * recipe.weight_decay)
        exact_units = {direction: -lr * derivative / self.grid.unit for direction, derivative in combined.items()}
        whole_units = self._round_stochastically(step, exact_units)
        self._add_directions(recipe.find_stream_step(step), whole_units)

        # 3. A pool's sums let a late client catch up. They count grid units, so the grid grows only without a pool.
        if recipe.pool:
            self.sums = self.sums.copy()  # the array may be a view of the last state, which must not change
            for direction, units in whole_units.items():
                self.sums[direction] += units
        elif not recipe.bounded and step % GROWTH_INTERVAL == 0:
            self._grow_grid_if_needed()

        self.level = recipe.code.choose_next_level(received.numbers, self.level)

    def _adapt_lr(self, step: int, derivatives: list[float]) -> float:
        """Return the learning rate of a step with these weighted derivatives, and add them to the moving average."""
        recipe = self.recipe
        if recipe.rate is None:
            return recipe.lr(step)
        # All these operations are correctly rounded, so that all machines agree.
        is_first = self.mean_square == 0
        share = 1.0 if is_first else max(1 / (step + 1), len(derivatives) / (len(derivatives) + AVERAGED_DERIVATIVES))
        self.mean_square += share * (fsum(value * value for value in derivatives) - self.mean_square)
        if self.mean_square == 0:
            return recipe.lr(step)
        return min(recipe.lr(step), recipe.schedule(step) * recipe.rate.max_step / sqrt(self.mean_square))

    def _apply_commutatively(self, step: int, received: SpsaMessages) -> None:
        """Apply every message by itself, so that any order gives the same weights."""
        directions = self.recipe.choose_directions(step, received.clients).reshape(-1)
        units = compute_units(self.recipe, self.grid, step, received.clients, received.numbers).reshape(-1)
        add_units(self.recipe, self.grid, self.weights[None], np.full(len(units), step), directions, units[None])
        if self.recipe.pool:
            self.sums = self.sums.copy()
            np.add.at(self.sums, directions, units)

    def is_near_limit(self) -> bool:
        """Return whether the largest weight has reached half of the grid's limit."""
        return 2 * _find_largest_magnitude(self.weights) >= self.grid.limit

    def _grow_grid_if_needed(self) -> None:
        """Double the grid and round the weights to it, if they are near its limit."""
        if not self.is_near_limit():
            return
        self.grid = Grid(2 * self.grid.unit)
        _snap_in_place(self.weights, self.grid)

    def _round_stochastically(self, step: int, exact_units: dict[int, float]) -> dict[int, int]:
        """Round {direction: grid units} up or down at random, so that small steps are not lost. Drop the zeros."""
        directions = torch.tensor(list(exact_units), dtype=torch.int64)
        offsets = Streams(self.recipe.seed).uniform("spsa.rounding", step, directions, 1)[:, 0].tolist()
        clipped_units = np.clip(list(exact_units.values()), -GRID_WIDTH, GRID_WIDTH)
        whole_units = (floor(units + offset) for units, offset in zip(clipped_units, offsets, strict=True))
        return {direction: units for direction, units in zip(exact_units, whole_units, strict=True) if units}

    def _add_directions(self, stream_step: int, units_by_direction: dict[int, int]) -> None:
        """Add directions that were drawn in a step, each times so many units of the grid."""
        seed = self.recipe.seed
        if self.recipe.distribution == "normal":
            for direction, units in units_by_direction.items():
                table = self._convert_units(np.rint(NORMAL_VALUES * units))
                add_bytes(self.weights, seed, stream_step, direction, table, self.grid.limit)
            return
        all_directions = list(units_by_direction)
        for start in range(0, len(all_directions), DIRECTIONS_PER_PASS):
            directions = all_directions[start : start + DIRECTIONS_PER_PASS]
            # Entry i is the change of a weight whose sign is positive in the directions whose bit is set in i.
            changes = np.zeros(1)
            for direction in directions:
                units = units_by_direction[direction]
                changes = np.concatenate([changes - units, changes + units])
            add_signs(self.weights, seed, stream_step, directions, self._convert_units(changes), self.grid.limit)

    def _convert_units(self, units: Array) -> Tensor:
        """Convert grid units to changes of a weight in float32."""
        return torch.from_numpy(units * self.grid.unit).float()

    def _decay(self, step: int, share: float) -> None:
        """Subtract a share of each weight, rounded stochastically to the grid."""
        offset = float(Streams(self.recipe.seed).uniform("spsa.decay", step, torch.tensor([0]), 1))
        for chunk in self.weights.split(CHUNK_SIZE):
            chunk.sub_((chunk * (share / self.grid.unit)).add_(offset).floor_().mul_(self.grid.unit))

    def digest(self) -> bytes:
        """Return the SHA-256 of the weights, on which all clients agree after every step."""
        sha = hashlib.sha256()
        for chunk in self.weights.split(16 * CHUNK_SIZE):  # so that a GPU's weights are never on the host as a whole
            sha.update(on_host(chunk).numpy().astype("<f4", copy=False).data)
        return sha.digest()


def _find_largest_magnitude(weights: Tensor) -> float:
    """Return the largest absolute value, without a temporary copy of the weights."""
    return max(float(weights.max()), -float(weights.min()))


def _snap_in_place(weights: Tensor, grid: Grid) -> None:
    for chunk in weights.split(CHUNK_SIZE):
        chunk.copy_(grid.snap(chunk))


@lru_cache
def _build_sign_table(size: float) -> Tensor:
    """Return the changes of a weight whose sign in a single direction is negative and positive."""
    return torch.tensor([-size, size])
