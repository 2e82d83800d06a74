"""Turns the indices of minibatches into samples: read, poisoned and augmented. Every engine gets its data here."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts import Samples
from fedgen.lazy_samples import read_ahead, reads_on_demand
from fedgen.machine.device import HOST, on_host, rows_at, to_device_of
from fedgen.machine.host_copies import with_host_copy
from fedgen.parameters import Array
from fedgen.training.batches import Batches

if TYPE_CHECKING:
    from fedgen.training.augment import SampleDraws

GATHERED_BYTES = 64 << 20
"""The size of the samples of coming steps that a GPU gathers with one kernel."""

STEP_BYTES = 192 << 20
"""The most input that one step in lockstep reads or augments on the host. Its copies take about ten times as much."""

Batch = tuple[Tensor, Tensor]


class Wanted(NamedTuple):
    """The places int64[...] of some samples in the pool, and their random numbers if they need any."""

    places: Tensor
    draws: SampleDraws | None


def load(samples: Samples, wanted: Sequence[Wanted]) -> Iterator[Batch]:
    """Yield x[*places, ...] and y[*places] of each request. Files are read one request ahead."""
    read = read_ahead(samples.pool_x, _to_read(wanted)) if reads_on_demand(samples.pool_x) else None
    for places, draws in wanted:
        x, y = samples.take(places, None if read is None else next(read))
        yield x if draws is None else draws.augmented(x), y


def _to_read(wanted: Sequence[Wanted]) -> Iterator[tuple[Tensor, Array | None]]:
    """Yield the places on the host, for which a GPU is waited for only once, and their seeds."""
    if not wanted:
        return
    joined = on_host(torch.cat([places.flatten() for places, _ in wanted]))
    for own, (places, draws) in zip(joined.split([each.places.numel() for each in wanted]), wanted, strict=True):
        yield own.view(places.shape), None if draws is None else draws.reading_seeds


def client_batches(samples: Samples, batches: Batches, client: int, with_copies: bool = False) -> Iterator[Batch]:
    """Yield one client's poisoned and augmented x[b, ...], y[b] on the device; a GPU gathers many at once.

    `with_copies` attaches their values on the host, so that a GPU is not waited for in each step.
    """
    sizes = [size for size in batches.sizes[client].tolist() if size]
    if not sizes:
        return
    places = samples.index[client][_real_entries(batches.table[client], sizes, samples.index)]
    draws = [None if batches.draws is None else batches.draws[client, step, :size] for step, size in enumerate(sizes)]
    if places.device == HOST or reads_on_demand(samples.pool_x):
        yield from load(samples, [*map(Wanted, places.split(sizes), draws, strict=False)])
        return
    sample_bytes = sum(pool.numel() * pool.element_size() // len(pool) for pool in (samples.pool_x, samples.pool_y))
    steps = max(1, GATHERED_BYTES // max(1, max(sizes) * sample_bytes))
    groups = [sizes[first : first + steps] for first in range(0, len(sizes), steps)]
    of_steps = iter(draws)
    for group, of_group in zip(groups, places.split([*map(sum, groups)]), strict=True):
        # Unlike views, these have version counters of their own: a module may change its input in place.
        all_x, all_y = samples.take(of_group)
        all_x = all_x.cpu() if samples.are_numbers else all_x  # the host reads these samples, and would wait each step
        inputs, targets = all_x.unsafe_split_with_sizes(group), all_y.unsafe_split_with_sizes(group)
        for parts, whole in (inputs, all_x), (targets, all_y):
            if with_copies and whole.dim() > 1:
                for part, copy in zip(parts, on_host(whole).split(group), strict=True):
                    with_host_copy(part, copy)
        for x, y, own in zip(inputs, targets, of_steps, strict=False):
            yield x if own is None else own.augmented(x), y


def _real_entries(index: Array | Tensor, sizes: Sequence[int], like: Tensor) -> Tensor:
    """Join the first sizes[step] entries of each row of index[s, b], on the device of `like`."""
    if isinstance(index, Tensor):
        return torch.cat([row[:size] for row, size in zip(index, sizes, strict=False)])
    return to_device_of(np.concatenate([row[:size] for row, size in zip(index, sizes, strict=False)]), like)


def lockstep_batches(samples: Samples, batches: Batches, order: Array | None = None) -> Iterator[Batch]:
    """Yield x[k, b, ...] and y[k, b] of each step for the k active clients. `order` sorts them by falling steps."""
    shapes = [*zip((batches.sizes > 0).sum(0).tolist(), batches.sizes.max(0).tolist(), strict=True)]
    draws = batches.draws
    if batches.whole and order is None and draws is None:
        return ((samples.x[:active, :width], samples.y[:active, :width]) for active, width in shapes)
    places = places_of(samples, batches, order)
    if draws is not None and order is not None:
        draws = draws.augmenter.draws(draws.on_host[order], places.device)
    keys = [(slice(active), step, slice(width)) for step, (active, width) in enumerate(shapes)]
    return load(samples, [Wanted(places[key], None if draws is None else draws[key]) for key in keys])


def clients_at_once(samples: Samples, batches: Batches) -> int:
    """Return how many clients may train in lockstep, so that large images do not fill the host's memory."""
    clients, _, width = batches.table.shape
    if samples.index.device != HOST or (batches.draws is None and not reads_on_demand(samples.pool_x)):
        return int(clients)
    return int(max(1, STEP_BYTES // (width * samples.pool_x.shape[1:].numel() * samples.pool_x.element_size())))


def places_of(samples: Samples, batches: Batches, order: Array | None = None) -> Tensor:
    """Return int64[n, s, b], the places of the samples of every step, with the clients in this order."""
    of_clients = samples.index if order is None else samples.index[to_device_of(order, samples.index)]
    index = to_device_of(batches.table, of_clients)
    if order is not None:
        index = rows_at(index, torch.from_numpy(order))
    return of_clients.gather(1, index.flatten(1)).view(index.shape)
