"""The form of an SPSA step whose result does not depend on the order in which messages are applied.

Each message becomes a whole number of grid units along its direction, from nothing but its own content. Weights are
integers modulo 2^24 units, so every sum is exact, and no clamp makes the order matter.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from fedgen.parameters import Array
from fedgen.rows import columns_of
from fedgen.spsa.directions import add_bytes, add_signs
from fedgen.spsa.recipe import DIGITS, NORMAL, Grid, Recipe
from fedgen.streams import Streams

HALF = 1 << DIGITS
"""Weights lie in -HALF .. HALF - 1 units."""

PART = 1 << 22
"""The number of values that are changed at a time, which bounds the temporary memory."""


def units_of(recipe: Recipe, grid: Grid, step: int, clients: Array, numbers: Array) -> Array:
    """Return int64[n, s], the grid units that numbers[n, s] of clients[n] add along their directions.

    units = -lr * (weight of the client / weight of all clients) / s * slope / unit, rounded stochastically
    """
    slopes = recipe.code.decode(numbers, recipe.code.first_level(recipe.typical))
    shares = recipe.counts[clients] / recipe.counts.sum() / recipe.samples
    exact = np.clip(-recipe.lr(step) * shares[:, None] * slopes / grid.unit, -HALF, HALF)
    chances = Streams(recipe.seed).uniform("spsa.rounding", step, torch.from_numpy(clients), recipe.samples)
    units: Array = np.floor(exact + chances.numpy()).astype(np.int64)
    return units


def add_units(recipe: Recipe, grid: Grid, weights: Tensor, steps: Array, directions: Array, units: Array) -> None:
    """Add m directions, named by steps[m] and directions[m], to weights[k, d] in place, by units int64[k, m]."""
    needed = np.flatnonzero(units.any(0))
    together = 8 if recipe.distribution == "signs" else 1  # directions that one pass over the weights adds
    bound = _wrap(weights, grid)
    for step in np.unique(steps[needed]).tolist():
        of_step = needed[steps[needed] == step]
        for first in range(0, len(of_step), together):
            part = of_step[first : first + together]
            tables = _tables(recipe, units[:, part]) * grid.unit
            _add_tables(
                recipe, weights, recipe.drawn_in(step), directions[part].tolist(), torch.from_numpy(tables).float()
            )
            bound += float(np.abs(tables).max())
            if bound >= grid.limit:
                bound = _wrap(weights, grid)


def _tables(recipe: Recipe, units: Array) -> Array:
    """Return [k, 2^m] or [k, 256]: the change of a weight for each value of its random bits, from units[k, m]."""
    if recipe.distribution == "signs":
        count = units.shape[1]
        changes = units @ (2 * (np.arange(1 << count) >> np.arange(count)[:, None] & 1) - 1)
    else:
        changes = np.rint(NORMAL * units).astype(np.int64)
    wrapped: Array = (changes + HALF) % (2 * HALF) - HALF
    return wrapped


def _add_tables(recipe: Recipe, weights: Tensor, step: int, directions: list[int], tables: Tensor) -> None:
    """Add to each of weights[k, d] the entry of its replica's table that the random bits of the directions select."""

    def add(vector: Tensor, table: Tensor) -> None:
        if recipe.distribution == "signs":
            add_signs(vector, recipe.seed, step, directions, table)
        else:
            add_bytes(vector, recipe.seed, step, directions[0], table)

    if len(weights) == 1:
        add(weights[0], tables[0])
        return
    bits = torch.zeros_like(weights[0])  # drawn once for all replicas
    add(bits, torch.arange(float(tables.shape[1])))
    tables = tables.to(weights.device)
    for columns in columns_of(len(bits), max(1, PART // len(weights))):
        weights[:, columns] += tables.gather(1, bits[columns].long().expand(len(weights), -1))


def _wrap(weights: Tensor, grid: Grid) -> float:
    """Bring weights of up to twice the limit back into the grid, and return a bound on their magnitude."""
    least, most = map(float, weights.aminmax())
    if -grid.limit <= least and most < grid.limit:
        return max(-least, most)
    for part in weights.split(max(1, PART // len(weights)), dim=1):
        part -= 2 * grid.limit * ((part >= grid.limit).float() - (part < -grid.limit).float())
    return grid.limit
