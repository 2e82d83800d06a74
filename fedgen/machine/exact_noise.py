"""Discrete noise with exact distributions, on a grid that does not depend on the data.

The low bits of a floating-point sum of data and noise can reveal the data, however large the noise is. Both are
therefore rounded to one grid before they are added.

Source: I. Mironov, On significance of the least significant bits for differential privacy, CCS 2012.
"""

import secrets
from bisect import bisect_right
from functools import lru_cache
from math import ceil, floor, log2, sqrt

import numpy as np
import torch
from torch import Tensor

from fedgen.machine.chacha import secret_words
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import Words64, system_words
from fedgen.parameters import Array

GRID_BITS = 28
"""A step of the grid is about 2^-GRID_BITS standard deviations."""

MORE = 1.001
"""A safety factor on the noise for floating-point error, and for rounding d values to the grid (sqrt(d) steps)."""

CELLS, REACH = 64, 12.0
"""The cells of `discrete_normal` per standard deviation, and the cut-off beyond which the mass is below 1e-32."""

SUMMED_TOGETHER = 1 << 13
"""The number of squares that a norm adds in single precision, for which the error stays well within `MORE`."""


def clipping_factors(rows: Tensor, length: float) -> Tensor:
    """Return the factors [...] that clip rows[..., d] to the L2 norm `length`, accurately for any d."""
    whole = rows.shape[-1] - rows.shape[-1] % SUMMED_TOGETHER
    norms = rows[..., whole:].norm(dim=-1)
    if whole:
        parts = rows[..., :whole].unflatten(-1, (-1, SUMMED_TOGETHER)).norm(dim=-1)
        norms = torch.cat([parts, norms[..., None]], -1).double().norm(dim=-1).to(norms)
    factors: Tensor = (length / norms.clamp_min(1e-30)).clamp_max(1)
    return factors


def add_noise(exact: Tensor, deviation: float, normal: Tensor | None = None, finest: float = 0.0) -> Tensor:
    """Return exact[...] as float64 plus discrete Gaussian noise with the standard deviation `deviation`.

    `normal` replaces the system's entropy in simulations. `finest`, a power of 2, is the smallest allowed grid step.
    """
    if not deviation:
        return exact.double()
    deviation *= MORE
    step = max(finest, 2.0 ** (floor(log2(deviation)) - GRID_BITS))
    if normal is not None:
        noise = (normal.double() * (deviation / step)).round()
    elif exact.device == HOST:
        noise = torch.from_numpy(discrete_normal(deviation / step, exact.numel())).view(exact.shape)
    else:
        noise = discrete_normal_on(exact.device, deviation / step, exact.numel()).view(exact.shape)
    return ((exact.double() / step).round() + noise.to(exact.device)) * step


def discrete_normal(deviation: float, count: int) -> Array:
    """Return float64[count] integers with P(k) proportional to exp(-k^2 / (2 deviation^2)).

    This is rejection sampling: a cell is drawn by integer weights, and a position in it uniformly. Every probability is
    exact up to a factor of 1 +- 1e-13, so that a number adds no more than that to epsilon. `deviation` is between 0.01
    and 2^40.

    Source: C. Canonne, G. Kamath, T. Steinke, The discrete Gaussian for differential privacy, arXiv 2004.00010 (2020),
    definition 1. It is as private as the continuous Gaussian (theorem 4).
    """
    bits, ends, factors = _cells(deviation)
    inside = np.uint64((1 << bits) - 1)
    noise = np.empty(count)
    done = 0
    while done < count:
        tries = min(count - done, 1 << 15)  # which stay in the cache
        place, coin = system_words(2 * (tries + tries // CELLS + 4)).reshape(2, -1)
        cell = np.searchsorted(ends, place >> np.uint64(bits), side="right")
        offset = (place & inside).astype(np.float64)
        size = (cell << bits) + offset
        negative = (coin & np.uint64(1)).astype(np.bool_)
        acceptance = np.exp(offset * (offset / 2 - size) / deviation**2) * factors[cell]
        accepted = (coin >> np.uint64(1) < acceptance.astype(np.uint64)) & ~(negative & (size == 0))  # 0 has one sign
        drawn = np.where(negative, -size, size)[accepted][: count - done]
        noise[done : done + len(drawn)] = drawn
        done += len(drawn)
    return noise


GPU_TRIES = 1 << 21
"""The number of proposals that a GPU draws at a time, which takes about 200 MB."""


def discrete_normal_on(device: torch.device, deviation: float, count: int) -> Tensor:
    """Run `discrete_normal` on a GPU with ChaCha20 words, shifted by -2^63 as it has no unsigned arithmetic."""
    bits, ends, factors = _cells(deviation)
    moved_ends = torch.from_numpy((ends - np.uint64(1 << 63 - bits)).view(np.int64)).to(device)
    scales = torch.from_numpy(factors).to(device)
    noise = torch.empty(count, dtype=torch.float64, device=device)
    done = 0
    while done < count:
        tries = min(count - done, GPU_TRIES)
        place, coin = secret_words(2 * (tries + tries // CELLS + 4), device).view(2, -1)
        cell = torch.searchsorted(moved_ends, (place ^ -(2**63)) >> bits, right=True)
        offset = (place & (1 << bits) - 1).double()
        size = (cell << bits).double() + offset
        negative = (coin & 1).bool()
        acceptance = torch.exp(offset * (offset / 2 - size) / deviation**2) * scales[cell]
        certain = acceptance >= 2.0**63  # which int64 cannot hold
        below = (coin >> 1 & 2**63 - 1) < acceptance.masked_fill(certain, 0).long()
        accepted = (certain | below) & ~(negative & (size == 0))
        drawn = torch.where(negative, -size, size)[accepted][: count - done]
        noise[done : done + len(drawn)] = drawn
        done += len(drawn)
    return noise


@lru_cache(maxsize=64)
def _cells(deviation: float) -> tuple[int, Words64, Array]:
    """Return the proposal distribution (b, ends[c - 1], factors[c]) for c cells of 2^b magnitudes each.

    `ends` are the cumulative weights, out of 2^(64 - b). `factors` are 2^63 times the probability of accepting a
    cell's first magnitude; `offset` further, it is lower by exp(offset (offset / 2 - size) / deviation^2). Libraries
    and processors round exp differently, but all give exp(0) = 1, so they agree where acceptance is nearly certain.
    """
    bits = max(0, floor(log2(deviation / CELLS)))
    starts = np.arange(ceil(REACH * deviation / 2**bits) + 1) * 2.0**bits
    largest = np.exp(-0.5 * (starts / deviation) ** 2)
    whole = 1 << 64 - bits
    scale = (whole * (1 - 1e-9) - len(starts)) / float(largest.sum())
    weights = [int(weight) + 1 for weight in largest * scale]
    weights[0] += whole - sum(weights)
    ends = np.cumsum(np.array(weights[:-1], np.uint64), dtype=np.uint64)
    return bits, ends, largest * scale / np.array(weights, np.float64) * 2.0**63


def skellam(words: Words64, variance: float) -> Array:
    """Return one Skellam integer with variance v for each of words[...], as float64: P(k) = exp(-v) I_k(v).

    A sum of independent Skellam variables is Skellam with the sum of their variances, however small these are. The
    probabilities have 127 bits.
    """
    if not variance:
        return np.zeros(words.shape)
    ends = _ends(variance)
    first_words = np.array([end >> 64 for end in ends], np.uint64)
    word = words >> np.uint64(1)
    size = np.searchsorted(first_words, word, side="right")
    for place in np.argwhere(np.isin(word, first_words)):  # once in 2^60 numbers or so: the next bits decide
        size[tuple(place)] = bisect_right(ends, int(word[tuple(place)]) << 64 | secrets.randbits(64))
    return np.where(words & np.uint64(1), -1.0, 1.0) * size


@lru_cache(maxsize=64)
def _ends(variance: float) -> tuple[int, ...]:
    """Return 2^127 P(|number| <= k), k = 0, 1, ..., by the backward recurrence I_{k-1} = I_{k+1} + 2 k / v I_k."""
    above, below = variance.as_integer_ratio()
    sizes = [0, 1 << 64]
    for k in range(ceil(15 * sqrt(variance)) + 60, 0, -1):
        sizes.append(sizes[-2] + 2 * k * below * sizes[-1] // above)
    masses = [sizes[-1], *(2 * size for size in sizes[-2:0:-1])]
    whole = sum(masses)
    ends: list[int] = []
    reached = 0
    for mass in masses:
        reached += mass
        ends.append((reached << 127) // whole)
    return tuple(end for end in ends if end < 1 << 127)
