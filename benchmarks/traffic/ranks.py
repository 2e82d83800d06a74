"""The CPU time that the ranks of the collective transport spend on a round besides training.

The ranks are forks of this process with real gloo sockets, so that 64 fit on one machine. They compute in turns,
so that they do not preempt each other, as on a cluster.
"""

import gc
import multiprocessing
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory
from time import process_time, thread_time
from typing import Any
from unittest.mock import patch

import numpy as np

from benchmarks.helpers.harness import ROOT
from benchmarks.traffic.cases import sized
from benchmarks.traffic.projection import placed_graph
from fedgen import Observer, RoundRecord, run
from fedgen.server.pools.collective import process_groups
from fedgen.server.pools.collective.process_groups import ProcessGroups
from fedgen.server.pools.collective.rank import Rank
from fedgen.server.rounds.storage import node_storage
from fedgen.training.trainer import Trainer

sys.path.append(str(ROOT / "tests" / "helpers"))

from forked_group import forking

WEIGHTS = 1 << 16
"""The smallest model whose rows have pages of their own, as large ones do. Its arithmetic takes little time."""

GPU_SLICES = 18
"""The default number of slices of ResNet-18 for 128 clients on GPUs. A robust rule gets one slice per rank instead."""

_training_s = 0.0


@dataclass(frozen=True)
class RankCost:
    """Means per round: the own thread of the busiest and of the median rank, and gloo's threads on the busiest."""

    busiest_s: float
    median_s: float
    gloo_s: float
    sha256: str


def _timed_train(*arguments: Any, train: Any = Trainer.train, **options: Any) -> Any:
    global _training_s
    began = thread_time()
    result = train(*arguments, **options)
    _training_s += thread_time() - began
    return result


def _take_turns(stack: ExitStack) -> None:
    """Let a rank execute its command under a lock, which it releases during collectives."""
    turn, execute, collective = multiprocessing.Lock(), Rank.execute, ProcessGroups.run

    def execute_in_turn(*arguments: Any) -> Any:
        with turn:
            return execute(*arguments)

    def run_out_of_turn(*arguments: Any) -> None:
        turn.release()
        try:
            collective(*arguments)
        finally:
            turn.acquire()

    stack.enter_context(patch.object(Rank, "execute", execute_in_turn))
    stack.enter_context(patch.object(ProcessGroups, "run", run_out_of_turn))


def _clocks(rank: Rank) -> list[tuple[float, float]]:
    """Return for every rank the CPU seconds of its own thread without training, and those of its other threads."""
    return rank.link.gather("clocks", (thread_time() - _training_s, process_time() - thread_time()))


def rank_cost(case: str, ranks: int, clients: int, rounds: int = 7) -> RankCost:
    """Measure the rounds between the second and the last. The cost of reading the clocks is subtracted."""
    readings = []

    class Reading(Observer):
        def round(self, record: RoundRecord) -> None:
            readings.append([groups[0].call(_clocks) for _ in range(2)])

    experiment = sized(case, WEIGHTS, rounds, clients, transport="collective", workers=ranks)
    slices = ranks if case == "flag" else GPU_SLICES
    with ExitStack() as stack, TemporaryDirectory() as folder:
        groups = forking(lambda *target: stack.enter_context(patch.object(*target)))
        stack.enter_context(patch.object(Trainer, "train", _timed_train))
        _take_turns(stack)
        if case == "gossip":  # else all ranks would compute it in turn, before the first round
            homes = placed_graph(clients, ranks)[1]
            stack.enter_context(patch.object(node_storage, "partition_graph", lambda *_: homes))
        # Ranks that share two cores wait for seconds, in which they would poll far more often than on a cluster.
        stack.enter_context(patch.object(process_groups, "POLL", timedelta(seconds=60)))
        gc.freeze()  # else each rank's collector would copy the pages of this process
        result = run(
            experiment.replace(aggregation={"slice": 64 * ceil(WEIGHTS / 64 / slices)}),
            Path(folder, "run"),
            observers=[Reading()],
        )
    first, second = np.array(readings)[1:-1].transpose(1, 0, 2, 3)
    own_s, gloo_s = (np.mean(first[1:] - second[:-1], axis=0) - np.mean(second - first, axis=0)).T
    return RankCost(float(own_s.max()), float(np.median(own_s)), float(gloo_s.max()), result.sha256)
