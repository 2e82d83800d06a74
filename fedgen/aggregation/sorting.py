"""Order statistics of every column, by sorting networks: a few hundred minima and maxima of whole rows."""

from collections.abc import Callable, Sequence
from functools import lru_cache, reduce
from operator import and_
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedgen.machine.device import HOST
from fedgen.parameters import Array
from fedgen.rows import HALF, columns_of

COLUMNS = 16_384
"""The number of columns sorted at a time: fewer are dominated by call overhead, and more leave the cache."""


class Comparator(NamedTuple):
    """A compare-and-swap of the wires low < high. A result that is never read is not kept."""

    low: int
    high: int
    keep_low: bool
    keep_high: bool


@lru_cache(maxsize=64)
def network(n: int, wanted: range) -> tuple[Comparator, ...]:
    """Build a sorting network of n wires, pruned to the order statistics `wanted`.

    Source: K. Batcher, "Sorting networks and their applications", AFIPS 1968: odd-even merging.

    >>> len(network(8, range(8))), len(network(8, range(3, 5))), len(network(8, range(1)))
    (19, 17, 7)
    """
    live = set(wanted)
    needed = []
    for low, high in reversed(_batcher(n)):
        if low in live or high in live:
            needed.append(Comparator(low, high, low in live, high in live))
            live |= {low, high}
    return tuple(reversed(needed))


def _batcher(n: int) -> list[tuple[int, int]]:
    """List the comparators that sort n wires; those beyond n hold infinity and never move."""
    pairs = []
    power = 1
    while power < n:
        step = power
        while step >= 1:
            for first in range(step % power, n - step, 2 * step):
                for low in range(first, min(first + step, n - step)):
                    if low // (2 * power) == (low + step) // (2 * power):
                        pairs.append((low, low + step))
            step //= 2
        power *= 2
    return pairs


def reduce_sorted(chunk: Tensor, wanted: range, summary: Callable[[Sequence[Any]], Any]) -> Tensor:
    """Reduce chunk[n, c] to [1, c] by `summary` of the order statistics `wanted`, in at least float32."""
    if chunk.device != HOST:
        ordered = chunk.float() if chunk.dtype in HALF else chunk
        lines = ordered.sort(dim=0).values[wanted.start : wanted.stop].unbind()
        return summary(lines)[None].to(chunk.dtype)  # type: ignore[no-any-return]
    result = torch.empty(1, chunk.shape[1], dtype=chunk.dtype)
    for columns in columns_of(chunk.shape[1], COLUMNS):
        part = chunk[:, columns]
        part = part.float() if chunk.dtype in HALF else part.clone(memory_format=torch.contiguous_format)
        result[0, columns] = torch.from_numpy(summary(_sort_wires(list(part.numpy()), wanted))).to(chunk.dtype)
    return result


def _sort_wires(wires: list[Array], wanted: range) -> list[Array]:
    """Run the network in place, and return the wires `wanted`."""
    spare = np.empty_like(wires[0])
    for low, high, keep_low, keep_high in network(len(wires), wanted):
        if keep_low and keep_high:
            np.minimum(wires[low], wires[high], out=spare)
            np.maximum(wires[low], wires[high], out=wires[high])
            wires[low], spare = spare, wires[low]
        elif keep_low:
            np.minimum(wires[low], wires[high], out=wires[low])
        else:
            np.maximum(wires[low], wires[high], out=wires[high])
    return [wires[wire] for wire in wanted]


def middle(n: int) -> range:
    return range((n - 1) // 2, n // 2 + 1)


def halfway[Line: (Array, Tensor)](lines: Sequence[Line]) -> Line:
    """Average the first and the last line without overflow.

    A line is one order statistic [c] of c columns: an array on the host, where numpy is faster, or a tensor on a GPU.
    """
    lower, upper = lines[0], lines[-1]
    return lower if len(lines) == 1 else lower + (upper - lower) * 0.5


def mean_of[Line: (Array, Tensor)](lines: Sequence[Line]) -> Line:
    """Average the lines, summing in order."""
    total = lines[0] * 1
    for line in lines[1:]:
        total += line
    total /= len(lines)
    return total


def _library(line: object) -> Any:
    return torch if isinstance(line, Tensor) else np


def nearest_mean[Line: (Array, Tensor)](lines: Sequence[Line], centre: Line, count: int) -> Line:
    """Average the `count` sorted lines nearest to centre[c], a sliding window that prefers the lower in a tie."""
    library = _library(centre)
    dropped = len(lines) - count
    moves = [centre - lines[i] > lines[i + count] - centre for i in range(dropped)]
    total = library.zeros_like(centre)
    for place, line in enumerate(lines):
        if dropped <= place < count:
            total += line
            continue
        reached: list[Any] = [moves[place - count]] if place >= count else []
        not_passed: list[Any] = [~moves[place]] if place < dropped else []
        total += library.where(reduce(and_, [*reached, *not_passed]), line, 0)
    total /= count
    return total  # type: ignore[no-any-return]
