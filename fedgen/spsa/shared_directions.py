"""SPSA with shared directions: all clients measure the same s directions, so a rule can compare their s derivatives.

The aggregate takes the place of the clients' messages. Replicas and the log treat it as the message of a single sender.
"""

import numpy as np
import torch
from torch import Tensor

from fedgen.machine.device import on_host
from fedgen.parameters import Array, Layout
from fedgen.spsa.recipe import Recipe
from fedgen.spsa.replica import SpsaMessages


def build_derivatives_layout(recipe: Recipe) -> Layout:
    """Return the layout of the rows on which attacks and rules act."""
    return Layout({"numbers": (recipe.samples,)})


def encode(recipe: Recipe, derivatives: Tensor) -> Array:
    """Quantise derivatives[..., s]. The scale is fixed, and values beyond its range become the largest number."""
    values = on_host(derivatives).nan_to_num().double().numpy()
    return recipe.code.encode(values, recipe.code.choose_first_level(recipe.typical))


def decode(recipe: Recipe, numbers: Array) -> Array:
    """Convert numbers[..., s] to derivatives float32[..., s]."""
    return recipe.code.decode(numbers, recipe.code.choose_first_level(recipe.typical)).astype(np.float32)


def convert_to_numbers(recipe: Recipe, rows: Tensor) -> Array:
    """Return the numbers[n, s] that the wire carries for rows[n, s].

    Simulated clients with shared directions send derivatives, so that an attack scales or shifts these and not their
    logarithms. Its result is quantised here. All other rows are quantised already.
    """
    if rows.dtype != recipe.code.dtype:
        return encode(recipe, rows)
    return recipe.code.clip_to_range(on_host(rows).numpy())


def read_derivatives(recipe: Recipe, rows: Tensor) -> Tensor:
    """Return the derivatives float32[n, s] that a receiver reads from rows[n, s]."""
    return torch.from_numpy(decode(recipe, convert_to_numbers(recipe, rows))).to(rows.device)


def encode_aggregate(recipe: Recipe, aggregate: Tensor, share: float) -> SpsaMessages:
    """Quantise the aggregate[s] of clients that have this share of the weight of all clients.

    Commutative steps are scaled by the share, so that a peer with few of a round's messages takes a short step.
    """
    factor = share if recipe.commutative else 1.0
    return SpsaMessages(clients=np.zeros(1, np.int64), numbers=encode(recipe, factor * aggregate[None]))
