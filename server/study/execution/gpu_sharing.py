"""Lets small runs of a study share a GPU, so that one computes while the host works for another.

The study cannot plan a run's memory without building it. It therefore starts one run on each GPU, and every run reports
how many of its size fit before it trains. Further runs start in the hope that they are no larger.

A run *gives way* if it is larger after all, if it runs out of memory, or if the GPU admits only one process. Its
process then ends at once, as if it were killed, and the run continues later from its last checkpoint. It thus never
adapts to a shortage that others cause.
"""

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from traceback import format_exception

import torch

from fedgen.federation import Federation
from fedgen.machine.device import HOST, free_unused_models, has_native_allocator
from fedgen.machine.gpu_shortage import on_gpu_shortage
from fedgen.server.study.execution.messages import GivesWay, GpuPlan

MAX_RUNS_PER_GPU = 4

PLANNED_SHARE = 0.5
"""The share of a GPU's memory below which the plans of its runs must stay, as they omit what libraries need."""

GPU_IS_TAKEN = "is/are busy or unavailable"
"""Part of CUDA's error for a second process on a GPU whose compute mode is exclusive."""


@dataclass(frozen=True)
class GpuShare:
    """The terms on which a run starts: it is one of up to `runs` on its GPU, and reports its plan if `is_planned`."""

    runs: int
    is_planned: bool


@dataclass
class GpuSharing:
    """The study's record of how many runs a GPU may have. Runs are given by name.

    Attributes:
        at_once: The limit for all GPUs together.
        most: The limit for one GPU. It is halved whenever one runs out of memory, and is 1 if one is exclusive.
        is_planned: Whether the memory plans set a limit too, as they do unless the user has chosen the number.
        fitting: Run -> the most runs, itself included, with which it may share a GPU, as far as that is known.
    """

    at_once: int
    most: int
    is_planned: bool
    fitting: dict[str, int] = field(default_factory=dict)

    def has_room(self, run: str, others: Sequence[str]) -> bool:
        """Return whether a run may join the others on a GPU."""
        return len(others) < self._limit([run, *others])

    def admit(self, run: str, others: Sequence[str]) -> GpuShare | None:
        """Return the terms on which a run joins the others, or None if it is to have the GPU alone."""
        limit = self._limit([run, *others])
        is_first_of_unknown_size = self.is_planned and not others and run not in self.fitting
        self.fitting[run] = 1 if is_first_of_unknown_size else limit
        return GpuShare(self.fitting[run], self.is_planned) if limit > 1 else None

    def learn(self, message: GpuPlan | GivesWay) -> None:
        if isinstance(message, GpuPlan):
            self.fitting[message.name] = message.fitting
        elif message.is_exclusive:
            self.most = 1
        elif message.lacked_memory:
            self.fitting[message.name] = 1
            self.most = max(1, self.most // 2)

    def _limit(self, runs: Sequence[str]) -> int:
        return min(self.most, *(self.fitting.get(run, self.most) for run in runs))


@contextmanager
def sharing_gpu(run: str, share: GpuShare | None, connection: Connection) -> Iterator[None]:
    """Keep the terms of a run, in its process."""
    from fedgen.server.run.start import BEFORE_TRAINING

    if share is None:
        yield
        return
    may_have_company = True

    def give_way(message: GivesWay) -> None:
        connection.send(message)
        os.kill(os.getpid(), signal.SIGKILL)

    def report_plan(federation: Federation) -> None:
        nonlocal may_have_company
        if share.is_planned:
            fitting = count_fitting_runs(federation)
            connection.send(GpuPlan(run, fitting))
            if fitting < share.runs:
                give_way(GivesWay(run))
            may_have_company = fitting > 1

    def on_shortage() -> None:
        if may_have_company:
            give_way(GivesWay(run, lacked_memory=True))

    free_unused_models()  # of this process's last run
    try:
        with on_gpu_shortage(on_shortage), BEFORE_TRAINING.set(report_plan):
            yield
    except Exception as error:
        if GPU_IS_TAKEN in "".join(format_exception(error)):  # which includes its causes
            give_way(GivesWay(run, is_exclusive=True))
        raise


def count_fitting_runs(federation: Federation) -> int:
    """Return how many runs like this one may share its GPU; 1 if its memory cannot be planned or watched."""
    from fedgen.server.pools.on_ray.ray_workers import CONTEXT_BYTES
    from fedgen.server.run.memory_report import planned_gpu_bytes

    if federation.learner.device == HOST:
        return 1 if federation.only_workers_have_gpus else MAX_RUNS_PER_GPU
    planned_bytes = planned_gpu_bytes(federation)
    if planned_bytes is None or not has_native_allocator():
        return 1
    card_bytes = torch.cuda.get_device_properties(federation.learner.device).total_memory
    fitting = int(PLANNED_SHARE * card_bytes / (planned_bytes + CONTEXT_BYTES))
    return max(1, min(MAX_RUNS_PER_GPU, fitting))
