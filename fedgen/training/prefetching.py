"""Announces the batches that clients will train on, in their order, so that other processes can read them ahead.

Two kinds of samples are read during training. Both are requested by their *numbers*, the positions in their source:

- *Lazy samples* are tensors on disk or in a torch Dataset. The pool of a block is a `LazySamples`, which knows the
  number of each of its rows.
- *Custom samples* are the arbitrary objects that `training.compute_loss` takes. The pool holds nothing but their
  numbers. The seeds of their batches depend on the training loop, so that loop builds the requests.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from torch import Tensor

from fedgen.basics.sample_loading import SampleRequest, current_readers
from fedgen.contracts import Block, Samples
from fedgen.lazy_samples import LazySamples, reads_on_demand
from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.training.batches import Batches

CustomRequests = Callable[[Block, int, Iterable[Tensor]], Iterator[SampleRequest]]
"""(block, the row of a client in it, the numbers int64[b] of the custom samples of each batch) -> their requests."""


def expect_clients(block: Block, passes_of: Callable[[Block], Sequence[Batches]], of_custom: CustomRequests) -> None:
    """Announce the batches of this block and of the next one, for a loop that trains one client after another.

    Each client takes its batches of all `passes_of(block)` before the next client begins. Nothing is computed until
    a reader asks for the requests.
    """

    def requests() -> Iterator[SampleRequest]:
        yield from _requests(block, passes_of(block), of_custom)
        if block.following is not None:
            following = block.following()
            yield from _requests(following, passes_of(following), of_custom)

    if block.samples.are_numbers or reads_on_demand(block.samples.pool_x):
        current_readers().expect(requests())


def _requests(block: Block, passes: Sequence[Batches], of_custom: CustomRequests) -> Iterator[SampleRequest]:
    """Yield a request for each batch of the first client, then for each of the second, and so on."""
    pool = block.samples.pool_x
    for row, client_numbers in enumerate(_sample_numbers(block.samples)):
        batches = _batches_of_client(passes, row, client_numbers)
        if isinstance(pool, LazySamples):
            yield from (pool.rows.request(numbers, seeds) for numbers, seeds in batches)
        else:
            yield from of_custom(block, row, (numbers for numbers, _ in batches))


def _sample_numbers(samples: Samples) -> Tensor:
    """Return int64[n, m] on the host: the number of sample j of client i in its source."""
    pool = samples.pool_x
    # An attack marks a sample that it changes by adding the pool's length to its position. The same sample is read.
    positions = samples.index % len(pool)
    if isinstance(pool, LazySamples):
        return pool.rows.numbers[on_host(positions)]
    return on_host(pool[positions])


def _batches_of_client(
    passes: Sequence[Batches], row: int, client_numbers: Tensor
) -> Iterator[tuple[Tensor, Array | None]]:
    """Yield the numbers int64[b] of each batch of a client, and the seeds[b] of their random transforms, if any."""
    for batches in passes:
        sizes = [size for size in batches.sizes[row].tolist() if size]  # 0 after the client's last step
        for step, size in enumerate(sizes):
            seeds = None if batches.draws is None else batches.draws[row, step, :size].reading_seeds
            yield client_numbers[batches.index[row, step, :size]], seeds
