"""Tells the readers which samples the clients of a block, and of the next one, will ask for one after another."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain

from torch import Tensor

from fedgen.basics.sample_loading import SampleRequest, current_readers
from fedgen.contracts import Block
from fedgen.lazy_samples import LazySamples, reads_on_demand
from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.training.batches import Batches

CustomRequests = Callable[[Block, int, Iterable[Tensor]], Iterator[SampleRequest]]
"""(block, the row of a client, the numbers of the custom samples of its batches) -> their requests."""


def expect_clients(block: Block, passes_of: Callable[[Block], Sequence[Batches]], of_custom: CustomRequests) -> None:
    """Announce that each client will take its batches of all `passes_of(block)`, before the next client begins."""

    def requests() -> Iterator[SampleRequest]:
        yield from _requests(block, passes_of(block), of_custom)
        if block.following is not None:
            following = block.following()
            yield from _requests(following, passes_of(following), of_custom)

    if block.samples.are_numbers or reads_on_demand(block.samples.pool_x):
        current_readers().expect(requests())


def _requests(block: Block, passes: Sequence[Batches], of_custom: CustomRequests) -> Iterator[SampleRequest]:
    pool = block.samples.pool_x
    places = block.samples.index % len(pool)
    numbers = pool.rows.numbers[on_host(places)] if isinstance(pool, LazySamples) else on_host(pool[places])
    for row, own in enumerate(numbers):
        steps = chain.from_iterable(_steps(batches, row) for batches in passes)
        if isinstance(pool, LazySamples):
            yield from (pool.rows.request(own[index], seeds) for index, seeds in steps)
        else:
            yield from of_custom(block, row, (own[index] for index, _ in steps))


def _steps(batches: Batches, row: int) -> Iterator[tuple[Array, Array | None]]:
    """Yield the indices of each batch of a client, and the seeds of its samples."""
    for step, size in enumerate(filter(None, batches.sizes[row].tolist())):
        seeds = None if batches.draws is None else batches.draws[row, step, :size].reading_seeds
        yield batches.index[row, step, :size], seeds
