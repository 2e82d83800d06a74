"""The form of an SPSA step whose result does not depend on the order in which messages are applied.

Each message becomes a whole number of grid units along its direction, from nothing but its own content. Weights are
integers modulo 2^24 units, so every sum is exact, and no clamp makes the order matter.

The weights [k, d] are those of k replicas. A *table* has a replica's change of a weight for each value of that weight's
random bits. The grid's *limit* is `HALF_WIDTH` units.
"""

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from fedgen.parameters import Array
from fedgen.rows import columns_of
from fedgen.spsa.default_rate import AVERAGED_DERIVATIVES
from fedgen.spsa.directions import DIRECTIONS_PER_PASS, add_bytes, add_signs
from fedgen.spsa.recipe import NORMAL_VALUES, Recipe
from fedgen.spsa.weight_grid import GRID_BITS, Grid
from fedgen.streams import Streams

HALF_WIDTH = 1 << GRID_BITS
"""Weights lie between -HALF_WIDTH and HALF_WIDTH - 1 units."""

CHUNK_SIZE = 1 << 22
"""The number of values that are changed at a time, which bounds the temporary memory."""


def normalise(recipe: Recipe, derivatives: Array, moments: Array) -> tuple[Array, Array]:
    """Scale the derivatives[n, s] of n senders, so that each steps at the measured rule's rate for its own history.

    A receiver cannot adapt the rate, as its steps would then depend on the order of the messages.

    Args:
        recipe: The settings, with a measured rate.
        derivatives: What the senders have measured.
        moments: [n, 2], the number of each sender's earlier derivatives, and the moving average of their squares.

    Returns:
        The scaled derivatives, and the new moments.
    """
    rate = recipe.rate
    assert rate is not None
    derivatives = np.where(np.isfinite(derivatives), derivatives, 0.0)  # one overflow would stay in the moments
    counts = moments[:, 0] + recipe.samples
    shares = np.minimum(1.0, recipe.samples / np.minimum(counts, AVERAGED_DERIVATIVES))
    mean_squares = moments[:, 1] + shares * (np.square(derivatives).mean(1) - moments[:, 1])
    with np.errstate(divide="ignore"):
        rates = np.minimum(rate.lr, rate.max_step * np.sqrt(rate.directions / mean_squares))
    return derivatives * (rates / recipe.find_base_lr(rate))[:, None], np.stack([counts, mean_squares], axis=1)


def compute_units(recipe: Recipe, grid: Grid, step: int, clients: Array, numbers: Array) -> Array:
    """Return int64[n, s], the grid units that numbers[n, s] of clients[n] add along their directions.

    units = -lr * (weight of the client / weight of all clients) / s * derivative / unit, rounded stochastically
    """
    # The code's scale never adapts here, as it would then depend on the messages that a peer has received so far.
    fixed_level = recipe.code.choose_first_level(recipe.typical)
    derivatives = recipe.code.decode(numbers, fixed_level)
    shares = recipe.counts[clients] / recipe.counts.sum() / recipe.samples
    exact_units = np.clip(-recipe.lr(step) * shares[:, None] * derivatives / grid.unit, -HALF_WIDTH, HALF_WIDTH)
    offsets = Streams(recipe.seed).uniform("spsa.rounding", step, torch.from_numpy(clients), recipe.samples)
    units: Array = np.floor(exact_units + offsets.numpy()).astype(np.int64)
    return units


def add_units(recipe: Recipe, grid: Grid, weights: Tensor, steps: Array, directions: Array, units: Array) -> None:
    """Add m directions, named by steps[m] and directions[m], to weights[k, d] in place, by units int64[k, m]."""
    # float32 holds grid values exactly up to twice the limit, and one pass adds at most the limit. So the weights are
    # wrapped whenever they may have reached the limit. `magnitude_bound` shows that without reading them.
    magnitude_bound = _wrap_and_measure(weights, grid)
    for step, indices in _group_into_passes(recipe, steps, units):
        tables = _build_tables(recipe, units[:, indices]) * grid.unit
        stream_step = recipe.find_stream_step(step)
        _add_tables(recipe, weights, stream_step, directions[indices].tolist(), torch.from_numpy(tables).float())
        magnitude_bound += float(np.abs(tables).max())
        if magnitude_bound >= grid.limit:
            magnitude_bound = _wrap_and_measure(weights, grid)


def _group_into_passes(recipe: Recipe, steps: Array, units: Array) -> Iterator[tuple[int, Array]]:
    """Yield the step and the indices of directions that one pass over the weights can add. Zero moves are left out."""
    directions_per_pass = DIRECTIONS_PER_PASS if recipe.distribution == "signs" else 1
    is_moving = units.any(0)
    for step in np.unique(steps[is_moving]).tolist():
        indices = np.flatnonzero(is_moving & (steps == step))
        for start in range(0, len(indices), directions_per_pass):
            yield step, indices[start : start + directions_per_pass]


def _build_tables(recipe: Recipe, units: Array) -> Array:
    """Return [k, 2^m] or [k, 256]: the change of a weight for each value of its random bits, from units[k, m]."""
    if recipe.distribution == "signs":
        direction_count = units.shape[1]
        patterns = np.arange(1 << direction_count)
        bits = (patterns >> np.arange(direction_count)[:, None]) & 1  # [m, 2^m]: bit j of each pattern
        signs = 2 * bits - 1
        changes = units @ signs
    else:
        changes = np.rint(NORMAL_VALUES * units).astype(np.int64)
    wrapped: Array = (changes + HALF_WIDTH) % (2 * HALF_WIDTH) - HALF_WIDTH
    return wrapped


def _add_tables(recipe: Recipe, weights: Tensor, stream_step: int, directions: list[int], tables: Tensor) -> None:
    """Add to each of weights[k, d] the entry of its replica's table that the random bits of the directions select."""

    def add(vector: Tensor, table: Tensor) -> None:
        if recipe.distribution == "signs":
            add_signs(vector, recipe.seed, stream_step, directions, table)
        else:
            add_bytes(vector, recipe.seed, stream_step, directions[0], table)

    if len(weights) == 1:
        add(weights[0], tables[0])
        return
    # All replicas select the same entries. Adding the table 0, 1, 2, ... to zeros gives each weight's index once.
    table_indices = torch.zeros_like(weights[0])
    add(table_indices, torch.arange(float(tables.shape[1])))
    tables = tables.to(weights.device)
    for columns in columns_of(len(table_indices), max(1, CHUNK_SIZE // len(weights))):
        weights[:, columns] += tables.gather(1, table_indices[columns].long().expand(len(weights), -1))


def _wrap_and_measure(weights: Tensor, grid: Grid) -> float:
    """Bring weights of up to twice the limit back into the grid in place, and return a bound on their magnitude."""
    lowest, highest = map(float, weights.aminmax())
    if -grid.limit <= lowest and highest < grid.limit:
        return max(-lowest, highest)
    for chunk in weights.split(max(1, CHUNK_SIZE // len(weights)), dim=1):
        is_above = (chunk >= grid.limit).float()
        is_below = (chunk < -grid.limit).float()
        chunk -= 2 * grid.limit * (is_above - is_below)
    return grid.limit
