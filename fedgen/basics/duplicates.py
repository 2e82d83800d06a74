"""Finds exact duplicates among samples, on their device."""

import torch
from torch import Tensor

CELLS = 1 << 22
"""The number of values that are hashed at a time."""


def fingerprints(x: Tensor) -> Tensor:
    """Hash the float32 bits of each sample of x[s, ...] to int64[s]. Two samples collide with probability 2^-32."""
    rows = x.flatten(1)
    factors = torch.randint(1 << 62, rows.shape[1:], generator=torch.Generator().manual_seed(0)).to(x.device) | 1
    parts = rows.split(max(1, CELLS // max(1, rows.shape[1])))
    return torch.cat([(part.float().contiguous().view(torch.int32) * factors).sum(1) for part in parts])


def is_first(keys: Tensor) -> Tensor:
    """Return bool[s], which marks the first occurrence of each of keys[s].

    >>> is_first(fingerprints(torch.tensor([[1.0, 2.0], [2.0, 1.0], [1.0, 2.0]]))).tolist()
    [True, True, False]
    """
    ordered, order = keys.sort(stable=True)
    first = torch.ones_like(keys, dtype=torch.bool)
    first[1:] = ordered[1:] != ordered[:-1]
    return first[order.argsort()]


def is_distinct(x: Tensor, y: Tensor) -> Tensor:
    """Return bool[s], which marks the first occurrence of each sample of x[s, ...] in its class y[s]."""
    return is_first(fingerprints(x) + y)
