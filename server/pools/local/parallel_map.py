"""Spreads other work of a run, such as encoding samples, over all cores."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, cast

import torch

from fedgen.basics.sample_loading import Readers
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.server.pools.forks import can_fork
from fedgen.server.pools.pool import BlockFailure, Interrupt, default_workers
from fedgen.settings.experiment import Experiment

WORTH_S = 0.5
"""The remaining time from which worker processes are started."""


@dataclass(frozen=True)
class Inherited:
    """The work and items that forks inherit in place of a federation, so that neither is pickled."""

    work: Callable[[Any], Any]
    items: Sequence[Any]
    experiment: Experiment = field(default_factory=Experiment)
    readers: Readers = field(default_factory=Readers)


def spread(work: Callable[[Any], Any], items: Sequence[Any], long: bool) -> Iterator[Any]:
    """Implement `fedgen.machine.cores`. The first items are computed here, to estimate the time of the others."""
    began = monotonic()
    for number, item in enumerate(items):
        left = len(items) - number
        worth = long or (number > 0 and (monotonic() - began) / number * left > WORTH_S)
        if worth and min(left, default_workers()) > 1 and can_fork(torch.get_num_threads()):
            yield from _by_copies(Inherited(work, items), range(number, len(items)))
            return
        yield work(item)


def _by_copies(inherited: Inherited, numbers: Sequence[int]) -> Iterator[Any]:
    from fedgen.server.pools.local.process_pool import ProcessPool

    with closing(ProcessPool(cast(Federation, inherited), default_workers, Interrupt())) as pool:
        for result in pool.map(_compute_item, numbers, None):
            if isinstance(result, BlockFailure):
                raise FedgenError(result.reason)
            yield result


def _compute_item(inherited: Any, shared: None, number: int) -> Any:
    return inherited.work(inherited.items[number])
