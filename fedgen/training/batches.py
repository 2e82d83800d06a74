"""Draws the minibatches of every client of a block as index arrays."""

from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts import Block, Samples
from fedgen.lazy_samples import reads_on_demand
from fedgen.machine.device import HOST, on_host, to_device_of
from fedgen.parameters import Array
from fedgen.streams import MAX_DEVICE_WORDS

if TYPE_CHECKING:
    from fedgen.training.augment import Augmenter, SampleDraws

MIN_DEVICE_SHUFFLE = 1 << 15
"""If the batches of a block have so many samples, a GPU shuffles them faster than the host."""


@dataclass(frozen=True)
class Batches:
    """Minibatches as `table` int64[n, s, b] into the padded samples; step s uses the first `sizes`[n, s], 0 at the end.

    `whole` means full batches in the original order. `draws` [n, s, b] are the random numbers for augmentation.
    `table` is a tensor if a GPU has shuffled the samples, which it does only for those that it holds.
    """

    table: Array | Tensor
    sizes: Array
    whole: bool = False
    draws: SampleDraws | None = None

    @cached_property
    def index(self) -> Array:
        """The table on the host, for which a GPU may have to be waited for."""
        return on_host(self.table).numpy() if isinstance(self.table, Tensor) else self.table

    @property
    def steps(self) -> Tensor:
        """The number of steps int64[n] of each client."""
        return torch.from_numpy((self.sizes > 0).sum(1))

    def part(self, clients: slice) -> Batches:
        """Select some clients, up to the last step that any of them takes."""
        sizes = self.sizes[clients]
        steps = int((sizes > 0).sum(1).max())
        draws = None if self.draws is None else self.draws[clients, :steps]
        return replace(self, table=self.table[clients, :steps], sizes=sizes[:, :steps], draws=draws)

    def with_draws(self, block: Block, augmenter: Augmenter) -> Batches:
        """Add random numbers that depend only on the round, the client and how many samples it has taken before."""
        taken = self.sizes.sum(1)
        longest = int(taken.max())
        drawn = block.streams.uniform("augment", block.round, block.clients, longest * augmenter.width).numpy()
        uniforms = np.zeros((*self.table.shape, augmenter.width), np.float32)
        real = np.arange(self.table.shape[2]) < self.sizes[..., None]
        uniforms[real] = drawn.reshape(len(taken), longest, -1)[np.arange(longest) < taken[:, None]]
        return replace(self, draws=augmenter.draws(uniforms, block.samples.index.device))


def draw_batches(
    block: Block, batch_size: int, epochs: int | None, steps: int | None, smallest: int = 1, drop_last: bool = False
) -> Batches:
    """Cut shuffled epochs into batches. A single batch stays unshuffled.

    A rest of fewer than `smallest` samples joins the last batch. With `drop_last`, any rest is left out.
    """
    counts = block.counts.numpy()
    if counts.max() <= batch_size:
        return _whole(counts, block.longest, epochs or steps or 1)
    per_epoch = batches_per_epoch(counts, batch_size, smallest, drop_last)
    length = per_epoch * epochs if epochs is not None else np.full_like(per_epoch, steps or 1)
    passes = int((-(-length // per_epoch)).max())

    step = np.arange(length.max())
    epoch, within = np.divmod(step, per_epoch[:, None])
    left = counts[:, None] - within * batch_size
    last_size = np.minimum(left, batch_size) if drop_last else left
    sizes = np.where(within == per_epoch[:, None] - 1, last_size, batch_size)
    sizes[step >= length[:, None]] = 0
    width = int(sizes.max())
    samples = min(block.longest, int(within.max()) * batch_size + width)  # of each epoch, in its order
    epoch_starts = np.minimum(epoch, passes - 1)[..., None] * samples
    batch_starts = within[..., None] * batch_size
    if sizes.size * width >= MIN_DEVICE_SHUFFLE and _is_on_gpu(block.samples):
        orders = _shuffle_on_device(block, passes, batch_size, samples)
        positions = to_device_of(batch_starts, orders) + torch.arange(width, device=orders.device)
        positions = positions.clamp_max_(samples - 1).add_(to_device_of(epoch_starts, orders))
        return Batches(orders.gather(1, positions.flatten(1)).view_as(positions), sizes)
    order = np.concatenate([_shuffle_epoch(block, epoch, batch_size, samples) for epoch in range(passes)], axis=1)
    flat = epoch_starts + np.minimum(batch_starts + np.arange(width), samples - 1)
    return Batches(np.take_along_axis(order, flat.reshape(len(flat), -1), axis=1).reshape(flat.shape), sizes)


def count_passes(samples: int, largest: int | None, smallest: int) -> int:
    """Return into how many nearly equal parts to split samples, so that none has more than `largest` of them.

    `smallest` takes precedence, as BatchNorm needs two samples.

    >>> count_passes(8, 3, smallest=1), count_passes(5, 2, smallest=2), count_passes(8, None, smallest=1)
    (3, 2, 1)
    """
    return max(1, min(ceil(samples / (largest or samples)), samples // smallest))


def batches_per_epoch(counts: Array, batch_size: int, smallest: int, drop_last: bool = False) -> Array:
    """Return int64[n] for clients with counts[n] samples, as `draw_batches` cuts them."""
    rest = counts % batch_size
    lacks_last = (counts > batch_size) & (rest > 0) & (drop_last | (rest < smallest))
    batches: Array = -(-counts // batch_size) - lacks_last
    return batches


def all_at_once(clients: int, samples: int) -> Batches:
    return _whole(np.full(clients, samples), samples, 1)


def _whole(counts: Array, samples: int, steps: int) -> Batches:
    index = np.tile(np.arange(samples), (len(counts), steps, 1))
    return Batches(index, np.tile(counts[:, None], (1, steps)), whole=True)


def _shuffle_epoch(block: Block, epoch: int, batch_size: int, first: int) -> Array:
    """Return int64[n, first], each client's first samples in the order of this epoch, with padding last."""
    counts = block.counts.numpy()[:, None]
    samples = np.arange(block.longest, dtype=np.uint64)
    words = block.streams.words(f"shuffle.{epoch}", block.round, block.clients, len(samples))
    # By the 23 bits that a uniform number has, then by place: no two keys are equal, so any sort is a stable one.
    keys = (words >> np.uint32(9)).astype(np.uint64) << np.uint64(32) | samples
    keys[samples >= counts] |= np.uint64(1) << np.uint64(63)
    if first < keys.shape[1]:
        keys = np.partition(keys, first - 1, axis=1)[:, :first]
    order = (np.sort(keys, axis=1) & np.uint64(0xFFFFFFFF)).astype(np.int64)
    return np.where(counts <= batch_size, samples[:first].astype(np.int64), order)


def _is_on_gpu(samples: Samples) -> bool:
    """Return whether a GPU holds the samples, so that the host need not know their order."""
    return samples.index.device != HOST and not samples.are_numbers and not reads_on_demand(samples.pool_x)


def _shuffle_on_device(block: Block, epochs: int, batch_size: int, first: int) -> Tensor:
    """Return int64[n, epochs * first], the results of `_shuffle_epoch` side by side. Many epochs are sorted at once."""
    streams = block.streams.on(block.samples.index.device)
    counts = to_device_of(block.counts, block.samples.index)[:, None, None]
    is_padding = torch.arange(block.longest, device=streams.device) >= counts
    purposes = [f"shuffle.{epoch}" for epoch in range(epochs)]
    at_once = max(1, MAX_DEVICE_WORDS // is_padding.numel())
    orders = []
    for start in range(0, epochs, at_once):
        words = streams.device_words(purposes[start : start + at_once], block.round, block.clients, block.longest)
        keys = (words >> 9).int().add_(is_padding, alpha=1 << 23)
        keys.masked_fill_(counts <= batch_size, 0)  # a single batch stays unshuffled
        orders.append(keys.argsort(dim=2, stable=True)[..., :first])
    return torch.cat(orders, dim=1).flatten(1)
