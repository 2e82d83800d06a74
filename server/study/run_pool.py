"""Distributes the runs of a study over a pool of processes.

A *member* is a process of the pool, and executes one run at a time. `RunPool.run` gives each member a run, forwards its
reports, and gives it the next run when one ends. It also handles three events:

- A member dies. A new one tries its run again.
- A forked member hangs or cannot load the data, as some libraries do not survive a fork. A spawned one takes over.
- Nodes join or leave the cluster. After `fill_cluster`, the number of members follows the room that it has.
"""

from __future__ import annotations

import os
import signal
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import Self

from fedgen.basics.notes import Note, Topic, topic_of
from fedgen.errors import StopRequested
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.server.pools.pool import Interrupt, Share, cores
from fedgen.server.pools.ray_cluster import was_ever_connected
from fedgen.server.pools.verification.comparison import try_here
from fedgen.server.pools.verification.trial import TrialRequest, TrialResult
from fedgen.server.study.broken_forks import ForkExaminer
from fedgen.server.study.capacity import measure_run
from fedgen.server.study.cluster_watch import DEMAND_NOTE, ClusterWatch
from fedgen.server.study.processes import PoolProcess, ProcessCall, RunJob
from fedgen.server.study.reports import Ended, Report, TerminalMessage

MAX_ATTEMPTS = 2
"""The number of attempts for a run whose process dies."""

POLL_INTERVAL_S = 0.5

Listener = Callable[[Report], None]


def _may_use_ray(job: RunJob) -> bool:
    runtime = job.experiment.runtime
    if runtime.backend != "auto":
        return runtime.backend == "ray"
    has_address = bool(runtime.address or os.environ.get("RAY_ADDRESS"))
    return has_address or runtime.is_collective or job.experiment.training.device != "cpu"


def _may_be_data_fault(report: Report | None) -> bool:
    """Return whether a process has died, or its run has ended with an error that names the data set."""
    return report is None or (isinstance(report, Ended) and "data.dataset" in report.message)


def _with_snapshot(job: RunJob, member: PoolProcess) -> RunJob:
    """Return the job as it is sent, with the snapshot of the user's code that this process needs."""
    if job.study_project is None:
        return job
    only_forks = member.is_direct_fork and not _may_use_ray(job)
    return replace(job, project=job.study_project.snapshot_for(job.experiment, only_forks), study_project=None)


class RunPool:
    """Executes runs, `at_once` at a time, in processes that end with the context. `listener` gets their reports.

    If there are several processes, each gets one of the jobs' `gpus`, in round-robin order.
    """

    def __init__(self, jobs: Sequence[RunJob], at_once: int, log: Path, listener: Listener) -> None:
        gpus = max((job.gpus for job in jobs), default=0)
        self.waiting = deque(jobs)
        self.at_once = min(at_once, len(jobs))
        self.log = log
        self.listener = listener
        self.deaths_by_run: Counter[str] = Counter()
        self._fork_examiner = ForkExaminer()
        self._has_noted_forks = False
        self._shown_notes: set[str] = set()
        self.threads = max((job.experiment.training.threads for job in jobs), default=1)
        divides_gpus = gpus and self.at_once > 1
        self._cluster: ClusterWatch | None = None
        self._interrupt = Interrupt()
        self._may_fork = not (was_ever_connected() and any(map(_may_use_ray, jobs)))
        self.members = [self._start(number % gpus if divides_gpus else None) for number in range(self.at_once)]

    def _start(self, gpu: int | None) -> PoolProcess:
        return PoolProcess(self.log, self.threads, gpu, self._may_fork)

    def fill_cluster(self, largest: RunJob, interrupt: Interrupt) -> None:
        """Let the number of members follow the cluster. A member first measures what the `largest` run needs."""
        measure = partial(measure_run, largest.experiment)
        member = self.members[0]
        member.send(ProcessCall(measure, _with_snapshot(largest, member)))
        while not member.connection.poll(POLL_INTERVAL_S):
            if interrupt.requested:
                member.process.send_signal(signal.SIGKILL)
            elif self._is_stuck(member, largest, interrupt):
                member = self._replace_fork(member, largest)
                member.send(ProcessCall(measure, _with_snapshot(largest, member)))
        run_size = member.receive_answer()
        if run_size:
            self._cluster = ClusterWatch(self._start(gpu=None), largest.cluster, run_size)
            self._cluster.await_first_answer(len(self.waiting), interrupt)
            self.at_once = self._cluster.capacity.fitting
            self.members += [self._start(gpu=None) for _ in range(self.at_once - len(self.members))]

    def _follow_cluster(self) -> None:
        """Start waiting runs on nodes that have joined. If nodes have left, fewer runs follow those that end."""
        if self._cluster is None or not self.waiting:
            self._stop_following()
            return
        if self._cluster.capacity.requested:
            self._note_once(self.waiting[0], Note(DEMAND_NOTE, Topic.COMMON))
        self._cluster.update(len(self.waiting) + len(self._busy_members()))
        self.at_once = self._cluster.capacity.fitting
        while self.waiting and len(self._busy_members()) < self.at_once:
            self.members.append(self._start(gpu=None))
            self._assign(self.members[-1], self.waiting.popleft())

    def _stop_following(self) -> None:
        """End the process that watches the cluster, and with it the demand for nodes."""
        if self._cluster is not None:
            self._cluster.process.end()
            self._cluster = None

    def _busy_members(self) -> list[PoolProcess]:
        return [member for member in self.members if member.job is not None]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop_following()
        for member in self.members:
            member.end()

    def run(self, interrupt: Interrupt) -> None:
        """Execute all runs. After a request to stop, wait only for those that are in progress."""
        self._interrupt = interrupt
        is_stopping = False
        for member in self.members:  # assign all runs before the cores are divided
            member.job = self.waiting.popleft()
        self._share_cores()
        for member in self.members:
            self._send_job(member)
        while busy := self._busy_members():
            if interrupt.requested and not is_stopping:
                is_stopping = True
                self.waiting.clear()
                for member in busy:
                    member.stop()
            ready = wait([member.connection for member in busy], POLL_INTERVAL_S)
            for member in busy:
                job = member.job
                assert job is not None
                if member.connection in ready:
                    self._handle_report(member, job, interrupt, is_stopping)
                elif self._is_stuck(member, job, interrupt):
                    self._restart(member, job, is_stopping)
            self._follow_cluster()

    def _is_stuck(self, member: PoolProcess, job: RunJob, interrupt: Interrupt) -> bool:
        watch = member.watch
        return watch is not None and self._fork_examiner.is_stuck(watch, job.experiment, member.has_begun, interrupt)

    def _replace_fork(self, member: PoolProcess, job: RunJob) -> PoolProcess:
        """End a broken fork, and return the spawned process that takes its place."""
        with suppress(ProcessLookupError):
            member.process.send_signal(signal.SIGKILL)
        member.end()
        if not self._has_noted_forks:
            self._has_noted_forks = True
            note = f"{BROKEN_FORKS.symptom}; the study continues without forks, with the same results"
            self.listener(TerminalMessage(job.name, note, is_note=True))
        return self._replace(member)

    def _restart(self, member: PoolProcess, job: RunJob, is_stopping: bool) -> None:
        """Give the run of a broken fork to a spawned process."""
        member = self._replace_fork(member, job)
        if is_stopping:
            self.listener(Ended(job.name, "stopped"))
        else:
            self._assign(member, job)

    def _handle_report(self, member: PoolProcess, job: RunJob, interrupt: Interrupt, is_stopping: bool) -> None:
        """Forward a process's messages; give it the next run, or its run to a new process if it has died."""
        report = member.receive()
        if isinstance(report, TerminalMessage) and topic_of(report.text) in (Topic.PROJECT, Topic.COMMON):
            self._note_once(job, report.text)
            return
        may_blame_fork = member.watch is not None and not member.has_begun and not is_stopping
        if may_blame_fork and _may_be_data_fault(report) and self._fork_examiner.cannot_load(job.experiment, interrupt):
            self._restart(member, job, is_stopping)
            return
        if report is None:  # the process has died
            exit_reason = member.end()
            member = self._replace(member)
            self.deaths_by_run[job.name] += 1
            if self.deaths_by_run[job.name] < MAX_ATTEMPTS and not is_stopping:
                self._assign(member, job)
                return
            died = f"its process ended with {exit_reason}, {MAX_ATTEMPTS} times; {self.log} has what it printed"
            report = Ended(job.name, "stopped") if is_stopping else Ended(job.name, "failed", died)
        if isinstance(report, Ended):
            self._assign_next(member)
        self.listener(report)

    def _assign_next(self, member: PoolProcess) -> None:
        """Give a member whose run has ended the next one, or let it exit if there is no run or no room."""
        member.job = None
        if self.waiting and len(self._busy_members()) < self.at_once:
            self._assign(member, self.waiting.popleft())
        else:
            member.send(None)  # it ends, and leaves its Ray workers to the others
            self._share_cores()

    def _assign(self, member: PoolProcess, job: RunJob) -> None:
        member.job = job
        member.has_begun = False
        self._share_cores()
        self._send_job(member)

    def _send_job(self, member: PoolProcess) -> None:
        """Send a member its run.

        If the member may see other custom code than the study, both first compute a trial. Raises WorkerDiffers if
        their results differ.
        """
        job = member.job
        assert job is not None
        sent = _with_snapshot(job, member)

        def try_in_member(request: TrialRequest) -> TrialResult:
            member.send(ProcessCall(partial(try_here, job.experiment, request), sent))
            while not member.connection.poll(POLL_INTERVAL_S):
                if self._interrupt.requested:
                    member.process.send_signal(signal.SIGKILL)
            return member.receive_answer() or TrialResult(given_up="the process of a run gave no answer")

        if member.needs_verification and job.study_project is not None:
            with suppress(StopRequested):  # `run` then stops the runs
                self._note_once(job, job.study_project.verify(job.experiment, try_in_member, self._interrupt))
        member.send(sent)

    def _note_once(self, job: RunJob, note: str) -> None:
        if note and note not in self._shown_notes:
            self._shown_notes.add(note)
            self.listener(TerminalMessage(job.name, note, is_note=True))

    def _share_cores(self) -> None:
        """Divide the cores among the runs in progress, so that the last ones have more workers each."""
        busy = self._busy_members()
        for number, member in enumerate(busy):
            own_cores = (cores() + number) // len(busy)  # the last members get the remainder
            share = Share(cores=max(1, own_cores), rank=number, runs=len(busy))
            if member.share != share:
                member.share = share
                member.send(share)

    def _replace(self, member: PoolProcess) -> PoolProcess:
        new = self._start(member.gpu)
        self.members[self.members.index(member)] = new
        return new
