"""Distributes the runs of a study over a pool of processes.

A *member* is a process of the pool, and executes one run at a time. `RunPool.run` gives each member a run, forwards its
reports, and gives it the next run when one ends. It also handles three events:

- A member dies. A new one tries its run again.
- A forked member hangs or cannot load the data, as some libraries do not survive a fork. A spawned one takes over.
- Nodes join or leave the cluster. After `fill_cluster`, the number of members follows the room that it has.
"""

from __future__ import annotations

import os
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
from fedgen.server.study.capacity import RunSize, measure_run
from fedgen.server.study.cluster_watch import DEMAND_NOTE, ClusterWatch
from fedgen.server.study.pool_process import PoolProcess
from fedgen.server.study.processes import ProcessCall, RunJob
from fedgen.server.study.reports import TOPICS_OF_ALL_RUNS, Ended, Report, TerminalMessage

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


def _with_snapshot(job: RunJob, member: PoolProcess) -> RunJob:
    """Return the job as it is sent, with the snapshot of the user's code that this process needs."""
    if job.study_project is None:
        return job
    inherits_variables = member.is_direct_fork and not _may_use_ray(job)  # Ray workers inherit nothing
    snapshot = job.study_project.snapshot_for(job.experiment, inherits_variables)
    return replace(job, snapshot=snapshot, study_project=None)


class RunPool:
    """Executes runs, `at_once` at a time, in processes that end with the context. `listener` gets their reports.

    If there are several processes, each gets one of the jobs' `gpus`, in round-robin order.
    """

    def __init__(self, jobs: Sequence[RunJob], at_once: int, log: Path, listener: Listener) -> None:
        self.waiting = deque(jobs)
        self.at_once = min(at_once, len(jobs))
        self.log = log
        self.listener = listener
        self.threads = max((job.experiment.training.threads for job in jobs), default=1)
        self.deaths_by_run: Counter[str] = Counter()
        self._fork_examiner = ForkExaminer()
        self._has_noted_forks = False
        self._shown_notes: set[str] = set()
        self._cluster: ClusterWatch | None = None
        self._interrupt = Interrupt()  # until `fill_cluster` or `run` gets that of the study
        self._is_stopping = False
        # A fork cannot use Ray if its parent has ever connected to it.
        self._may_fork = not (was_ever_connected() and any(map(_may_use_ray, jobs)))
        gpus = max((job.gpus for job in jobs), default=0)
        divides_gpus = gpus > 0 and self.at_once > 1
        self.members = [self._start(gpu=number % gpus if divides_gpus else None) for number in range(self.at_once)]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop_following_cluster()
        for member in self.members:
            member.end()

    def run(self, interrupt: Interrupt) -> None:
        """Execute all runs. After a request to stop, wait only for those that are in progress."""
        self._interrupt = interrupt
        for member in self.members:  # assign all runs before the cores are divided
            member.job = self.waiting.popleft()
        self._share_cores()
        for member in self.members:
            self._send_job(member)
        while busy := self._busy_members():
            if interrupt.requested and not self._is_stopping:
                self._stop_runs()
            ready = wait([member.connection for member in busy], POLL_INTERVAL_S)
            for member in busy:
                job = member.job
                assert job is not None
                if member.connection in ready:
                    self._receive_from(member, job)
                elif self._is_hanging_fork(member, job):
                    self._on_broken_fork(member, job)
            self._follow_cluster()

    def _start(self, gpu: int | None) -> PoolProcess:
        return PoolProcess(self.log, self.threads, gpu, self._may_fork)

    def _busy_members(self) -> list[PoolProcess]:
        return [member for member in self.members if member.job is not None]

    def _stop_runs(self) -> None:
        self._is_stopping = True
        self.waiting.clear()
        for member in self._busy_members():
            member.stop()

    def _receive_from(self, member: PoolProcess, job: RunJob) -> None:
        report = member.receive()  # None if the process has died
        if self._has_failed_because_forked(member, job, report):
            self._on_broken_fork(member, job)
        elif report is None:
            self._on_death(member, job)
        elif isinstance(report, Ended):
            self._on_run_ended(member, report)
        elif isinstance(report, TerminalMessage) and topic_of(report.text) in TOPICS_OF_ALL_RUNS:
            self._note_once(job, report.text)
        else:
            self.listener(report)

    def _note_once(self, job: RunJob, note: str) -> None:
        if note and note not in self._shown_notes:
            self._shown_notes.add(note)
            self.listener(TerminalMessage(job.name, note, is_note=True))

    # Giving runs to members.

    def _on_run_ended(self, member: PoolProcess, report: Ended) -> None:
        """Give the member the next run, or let it exit if there is no run or no room."""
        member.job = None
        if self._can_start_run():
            self._assign(member, self.waiting.popleft())
        else:
            member.send(None)  # it exits, and leaves its Ray workers to the others
            self._share_cores()
        self.listener(report)

    def _can_start_run(self) -> bool:
        return bool(self.waiting) and len(self._busy_members()) < self.at_once

    def _assign(self, member: PoolProcess, job: RunJob) -> None:
        member.job = job
        member.has_loaded_data = False
        self._share_cores()
        self._send_job(member)

    def _share_cores(self) -> None:
        """Divide the cores among the runs in progress, so that the last ones have more workers each."""
        busy = self._busy_members()
        for number, member in enumerate(busy):
            own_cores = (cores() + number) // len(busy)  # the last members get the remainder
            share = Share(cores=max(1, own_cores), rank=number, runs=len(busy))
            if member.share != share:
                member.share = share
                member.send(share)

    def _send_job(self, member: PoolProcess) -> None:
        """Send a member its run.

        A spawned member imports the custom code again, which may behave differently there. So the study and the member
        first run the same short trial. Raises WorkerDiffers if their results differ.
        """
        job = member.job
        assert job is not None
        job_with_snapshot = _with_snapshot(job, member)
        if member.needs_verification and job.study_project is not None:
            run_trial_in_member = partial(self._run_trial, member, job_with_snapshot)
            with suppress(StopRequested):  # `run` then stops the runs
                note = job.study_project.verify(job.experiment, run_trial_in_member, self._interrupt)
                self._note_once(job, note)
        member.send(job_with_snapshot)

    def _run_trial(self, member: PoolProcess, job: RunJob, request: TrialRequest) -> TrialResult:
        member.send(ProcessCall(partial(try_here, job.experiment, request), job))
        while not member.connection.poll(POLL_INTERVAL_S):
            if self._interrupt.requested:
                member.kill()
        return member.receive_answer() or TrialResult(given_up="the process of a run gave no answer")

    # Members that fail.

    def _on_death(self, member: PoolProcess, job: RunJob) -> None:
        exit_reason = member.end()
        successor = self._start_successor(member)
        self.deaths_by_run[job.name] += 1
        if self._is_stopping:
            self._on_run_ended(successor, Ended(job.name, "stopped"))
        elif self.deaths_by_run[job.name] < MAX_ATTEMPTS:
            self._assign(successor, job)
        else:
            message = f"its process ended with {exit_reason}, {MAX_ATTEMPTS} times; {self.log} has what it printed"
            self._on_run_ended(successor, Ended(job.name, "failed", message))

    def _is_hanging_fork(self, member: PoolProcess, job: RunJob) -> bool:
        if member.hang_watch is None:  # it was spawned
            return False
        return self._fork_examiner.is_stuck(member.hang_watch, job.experiment, member.has_loaded_data, self._interrupt)

    def _has_failed_because_forked(self, member: PoolProcess, job: RunJob, report: Report | None) -> bool:
        """Return whether a fork has failed to load data that the study's own process can load."""
        is_loading_in_fork = member.is_fork and not member.has_loaded_data
        if self._is_stopping or not is_loading_in_fork:
            return False
        has_died = report is None
        has_data_error = isinstance(report, Ended) and "data.dataset" in report.message
        return (has_died or has_data_error) and self._fork_examiner.cannot_load(job.experiment, self._interrupt)

    def _on_broken_fork(self, member: PoolProcess, job: RunJob) -> None:
        self._kill_broken_fork(member, job)
        successor = self._start_successor(member)
        if self._is_stopping:
            self.listener(Ended(job.name, "stopped"))
        else:
            self._assign(successor, job)

    def _kill_broken_fork(self, member: PoolProcess, job: RunJob) -> None:
        """Kill it, and say why. The examiner has set `BROKEN_FORKS.symptom`, so all later processes are spawned."""
        member.kill()
        member.end()
        if not self._has_noted_forks:
            self._has_noted_forks = True
            note = f"{BROKEN_FORKS.symptom}; the study continues without forks, with the same results"
            self.listener(TerminalMessage(job.name, note, is_note=True))

    def _start_successor(self, member: PoolProcess) -> PoolProcess:
        successor = self._start(member.gpu)
        self.members[self.members.index(member)] = successor
        return successor

    # Following the size of a cluster.

    def fill_cluster(self, largest: RunJob, interrupt: Interrupt) -> None:
        """From now on, have as many members as the cluster has room for runs like the `largest`."""
        self._interrupt = interrupt
        run_size = self._measure_in_member(self.members[0], largest)
        if run_size:
            self._cluster = ClusterWatch(self._start(gpu=None), largest.cluster, run_size)
            self._cluster.await_first_answer(len(self.waiting), interrupt)
            self.at_once = self._cluster.capacity.fitting
            self.members += [self._start(gpu=None) for _ in range(self.at_once - len(self.members))]

    def _measure_in_member(self, member: PoolProcess, job: RunJob) -> RunSize | None:
        """Return what a run needs of the cluster. This process must not connect to Ray itself, as it has to fork."""
        member.send(ProcessCall(partial(measure_run, job.experiment), _with_snapshot(job, member)))
        while not member.connection.poll(POLL_INTERVAL_S):
            if self._interrupt.requested:
                member.kill()
            elif self._is_hanging_fork(member, job):
                self._kill_broken_fork(member, job)
                return self._measure_in_member(self._start_successor(member), job)
        run_size: RunSize | None = member.receive_answer()
        return run_size

    def _follow_cluster(self) -> None:
        """Start waiting runs on nodes that have joined. If nodes have left, `at_once` falls, but no run is stopped."""
        if self._cluster is None or not self.waiting:
            self._stop_following_cluster()
            return
        if self._cluster.capacity.requested:  # an autoscaler has been asked for nodes
            self._note_once(self.waiting[0], Note(DEMAND_NOTE, Topic.COMMON))
        self._cluster.update(unfinished=len(self.waiting) + len(self._busy_members()))
        self.at_once = self._cluster.capacity.fitting
        self._remove_exited_members()
        while self._can_start_run():
            self.members.append(self._start(gpu=None))
            self._assign(self.members[-1], self.waiting.popleft())

    def _remove_exited_members(self) -> None:
        """Release the members that have exited for lack of room. An idle one's connection is ready only at its end."""
        exited = [member for member in self.members if member.job is None and member.connection.poll()]
        for member in exited:
            member.end()
            self.members.remove(member)

    def _stop_following_cluster(self) -> None:
        """End the process that watches the cluster, and with it the demand for nodes."""
        if self._cluster is not None:
            self._cluster.process.end()
            self._cluster = None
