"""Lets the blocks that one process trains on its GPU share one wait, so that the host can run ahead of the GPU.

A block's updates stay in memory until that wait, after which they are admitted. Updates that are only summed would not
otherwise be kept, so their blocks wait sooner if they fill `training.gpu_budget_mb` or a share of the spare memory.
Which blocks share a wait never changes a result.
"""

from collections.abc import Iterator
from math import inf

from fedgen.clients.cohort import ExchangeInputs, StartedBlock, TrainedBlock, finish_block, read_blocks
from fedgen.clients.worker import compute_task
from fedgen.federation import Federation
from fedgen.machine.device import HOST, spare_gpu_bytes
from fedgen.server.pools.pool import BlockFailure

SPARE_SHARE = 0.25
"""The most that waiting updates take of the GPU memory that the run has never needed."""

Result = TrainedBlock | BlockFailure


def shares_waits(federation: Federation) -> bool:
    """Return whether a pool without workers trains on a GPU. SPSA's clients have waited for their losses already."""
    is_simulated = not federation.experiment.cross_silo
    return federation.learner.device != HOST and is_simulated and not federation.method_traits.replicated


def finish_together(
    federation: Federation, inputs: ExchangeInputs, blocks: Iterator[StartedBlock | Result]
) -> Iterator[Result]:
    """Start as many of these blocks as have room, finish them after one wait, and repeat. The order is kept."""
    waiting: list[StartedBlock | Result] = []
    held_bytes, room_bytes = 0, None
    for block in blocks:
        waiting.append(block)
        if isinstance(block, StartedBlock):
            held_bytes += block.rows.nbytes
        del block  # so that its updates are freed once it is finished
        if room_bytes is None:  # only now has the GPU reserved what training needs
            room_bytes = _find_room_bytes(federation) if inputs.summed else inf
        if held_bytes > room_bytes:
            yield from _finish(federation, inputs, waiting)
            held_bytes = 0
    yield from _finish(federation, inputs, waiting)


def _find_room_bytes(federation: Federation) -> float:
    return min(federation.experiment.training.gpu_budget_mb << 20, SPARE_SHARE * spare_gpu_bytes())


def _finish(federation: Federation, inputs: ExchangeInputs, waiting: list[StartedBlock | Result]) -> Iterator[Result]:
    """Wait for the GPU, and yield the results of the blocks, each of which leaves the list."""
    read = read_blocks(federation, [block for block in waiting if isinstance(block, StartedBlock)])
    while waiting:
        block = waiting.pop(0)
        if isinstance(block, StartedBlock):
            block = compute_task(finish_block, federation, inputs, read.pop(0))
        yield block
