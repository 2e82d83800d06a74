"""The test samples with a backdoor's trigger, also for test sets that are read lazily."""

from collections.abc import Callable
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.lazy_samples import LazySamples, SampleReader, chunk_slices, samples_of
from fedgen.parameters import Array

type Trigger = Callable[[Tensor, Tensor], tuple[Tensor, Tensor] | None]
"""An attack's `triggered`, for samples in the units in which the run holds them."""


def triggered_samples(trigger: Trigger, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
    """Return `trigger(x, y)`. Lazy samples get their trigger when they are evaluated."""
    if not isinstance(x, LazySamples):
        return trigger(x, y)
    targets: list[list[Any]] = []  # small tensors between the large ones would fragment the heap
    for part in chunk_slices(x):
        triggered = trigger(x[part], y[part])
        if triggered is None:
            return None
        targets.append(triggered[1].tolist())
    samples = samples_of(_Triggered(trigger, x, y, [*map(len, targets)]), byte_form="bytes")
    return samples, torch.tensor([*chain.from_iterable(targets)], dtype=y.dtype)


class _Triggered(SampleReader):
    """Reads triggered samples, of which the attack makes `counts` from each chunk of x."""

    def __init__(self, trigger: Trigger, x: Tensor, y: Tensor, counts: list[int]) -> None:
        self.trigger, self.x, self.y = trigger, x, y
        self.starts = np.cumsum([0, *counts])
        self.shape = tuple(x.shape[1:])
        self.dtype = x[:1].numpy().dtype
        self.fingerprints = np.zeros(self.starts[-1], np.uint64)

    def read(self, numbers: Array, seeds: Array | None) -> Array:
        samples = np.empty((len(numbers), *self.shape), self.dtype)
        chunk_of = np.searchsorted(self.starts, numbers, side="right") - 1
        parts = chunk_slices(self.x)
        for chunk in np.unique(chunk_of):
            triggered = self.trigger(self.x[parts[chunk]], self.y[parts[chunk]])
            assert triggered is not None
            triggered_x, _ = triggered
            in_chunk = chunk_of == chunk
            samples[in_chunk] = triggered_x.numpy()[numbers[in_chunk] - self.starts[chunk]]
        return samples
