"""Distributes the runs of a study over a pool of processes.

A *member* is a process of the pool, and executes one run at a time. `RunPool.run` gives each member a run, forwards its
messages, and gives it the next run when one ends. It also handles four events:

- A member dies. A new one tries its run again.
- A forked member hangs or cannot load the data, as some libraries do not survive a fork. A spawned one takes over.
- Nodes join or leave the cluster. After `fill_cluster`, the number of members follows the room that it has.
- Runs that share a GPU report their size, or give way (`gpu_sharing.py`). The number of members follows that too.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle, islice
from multiprocessing.connection import wait
from pathlib import Path
from typing import Self

from fedgen.basics.notes import Note, Topic, topic_of
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.server.pools.on_ray.ray_cluster import was_ever_connected
from fedgen.server.pools.pool import Interrupt, Share, cores
from fedgen.server.study.execution.broken_forks import ForkExaminer
from fedgen.server.study.execution.cluster_capacity import RunSize, measure_run
from fedgen.server.study.execution.cluster_watch import DEMAND_NOTE, ClusterWatch
from fedgen.server.study.execution.gpu_sharing import GpuSharing
from fedgen.server.study.execution.job_delivery import POLL_INTERVAL_S, may_use_ray, verify_custom_code, with_snapshot
from fedgen.server.study.execution.messages import (
    TOPICS_OF_ALL_RUNS,
    DataSummary,
    Ended,
    GivesWay,
    GpuPlan,
    RunEvent,
    RunMessage,
    TerminalMessage,
)
from fedgen.server.study.execution.pool_process import PoolProcess
from fedgen.server.study.execution.process_loop import ProcessCall, RunJob

MAX_ATTEMPTS = 2
"""The number of attempts for a run whose process dies."""

SHARING_NOTE = "runs with small memory plans share a GPU, so that up to {at_once} run at once"
LACKED_MEMORY = "its shared GPU has run out of memory; it will continue from its last checkpoint with a GPU to itself"
EXCLUSIVE_NOTE = "the GPU admits only one process, so each GPU takes one run at a time"

Listener = Callable[[RunMessage], None]


class RunPool:
    """Executes runs, `at_once` at a time, in processes that end with the context. `listener` gets their messages.

    If there are several processes, each gets one of the jobs' `gpus`, in round-robin order. With `sharing`, further
    processes start as far as the GPUs have room.
    """

    def __init__(
        self, jobs: Sequence[RunJob], at_once: int, log: Path, listener: Listener, sharing: GpuSharing | None = None
    ) -> None:
        self.waiting = deque(jobs)
        self.at_once = min(at_once, len(jobs))
        self.listener = listener
        self._shown_notes: set[str] = set()
        self._shown_summary_lines = 0
        self._cluster: ClusterWatch | None = None
        self._sharing = sharing

        # Stops and failures.
        self._interrupt = Interrupt()  # until `fill_cluster` or `run` gets that of the study
        self._is_stopping = False
        self._deaths_by_run: Counter[str] = Counter()
        self._fork_examiner = ForkExaminer()
        self._has_reported_broken_fork = False

        # How members are started. A fork cannot use Ray if its parent has ever connected to it.
        self._may_fork = not (was_ever_connected() and any(map(may_use_ray, jobs)))
        self.log = log
        self.threads = max((job.experiment.training.threads for job in jobs), default=1)
        gpus = max((job.gpus for job in jobs), default=0)
        divides_gpus = gpus > 0 and self.at_once > 1
        self._gpus: Sequence[int | None] = range(gpus) if divides_gpus else [None]
        self.members = [self._start_member(gpu) for gpu in islice(cycle(self._gpus), self.at_once)]
        if sharing is not None:
            self.at_once = sharing.at_once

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
            self._attend_to(busy)
            self._follow_cluster()
            self._fill_gpus()

    def _attend_to(self, busy: Sequence[PoolProcess]) -> None:
        """Wait briefly, then handle one message of each member that has any, and check whether the others hang."""
        ready = wait([member.connection for member in busy], POLL_INTERVAL_S)
        for member in busy:
            job = member.job
            assert job is not None
            if member.connection in ready:
                self._receive_from(member, job)
            elif self._fork_examiner.is_stuck(member, job.experiment, self._interrupt):
                self._on_broken_fork(member, job)

    def _start_member(self, gpu: int | None) -> PoolProcess:
        return PoolProcess(self.log, self.threads, gpu, self._may_fork)

    def _busy_members(self) -> list[PoolProcess]:
        return [member for member in self.members if member.job is not None]

    def _stop_runs(self) -> None:
        self._is_stopping = True
        self.waiting.clear()
        for member in self._busy_members():
            member.stop()

    def _receive_from(self, member: PoolProcess, job: RunJob) -> None:
        message = member.receive()  # None if the process has died
        if isinstance(message, GpuPlan | GivesWay):
            self._on_gpu_message(member, job, message)
            return
        is_broken_fork = not self._is_stopping and self._fork_examiner.has_failed_because_forked(
            member, message, job.experiment, self._interrupt
        )
        if is_broken_fork:
            self._on_broken_fork(member, job)
        elif message is None:
            self._on_death(member, job)
        elif isinstance(message, Ended):
            self._on_run_ended(member, message)
        elif isinstance(message, DataSummary):
            self._summarise_once(message)
        elif isinstance(message, TerminalMessage) and topic_of(message.text) in TOPICS_OF_ALL_RUNS:
            self._note_once(job, message.text)
        else:
            self.listener(message)

    def _summarise_once(self, summary: DataSummary) -> None:
        """Show the first run's summary, and the last line of the first run that has attackers."""
        if further_lines := summary.text.splitlines()[self._shown_summary_lines :]:
            self._shown_summary_lines += len(further_lines)
            self.listener(DataSummary(summary.name, "\n".join(further_lines)))

    def _note_once(self, job: RunJob, note: str) -> None:
        if note and note not in self._shown_notes:
            self._shown_notes.add(note)
            self.listener(TerminalMessage(job.name, note, is_note=True))

    # Giving runs to members.

    def _on_run_ended(self, member: PoolProcess, message: Ended) -> None:
        """Give the member the next run, or let it exit if there is no run or no room."""
        member.job = None
        if self._can_start_run() and self._has_room_on(member.gpu):
            if message.has_changed_variables:
                member.send(None)
                member.await_exit()
                member = self._start_successor(member)
            self._assign(member, self.waiting.popleft())
        else:
            member.send(None)  # it exits, and leaves its Ray workers to the others
            if self._sharing is not None:  # the next run may need its memory
                member.await_exit()
                self.members.remove(member)
            self._share_cores()
        self.listener(message)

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
        """Send a member its run with a snapshot of the user's code. Raises WorkerDiffers if that acts differently."""
        job = member.job
        assert job is not None
        if self._sharing is not None:
            others = [run for run in self._runs_on(member.gpu) if run != job.name]
            job = replace(job, gpu_share=self._sharing.admit(job.name, others))
        job_with_snapshot = with_snapshot(job, member)
        if member.needs_verification and job.study_project is not None:
            note = verify_custom_code(job.study_project, member, job_with_snapshot, self._interrupt)
            self._note_once(job, note)
        member.send(job_with_snapshot)

    # Members that fail.

    def _on_death(self, member: PoolProcess, job: RunJob) -> None:
        exit_reason = member.end()
        successor = self._start_successor(member)
        self._deaths_by_run[job.name] += 1
        if self._is_stopping:
            self._on_run_ended(successor, Ended(job.name, "stopped"))
        elif self._deaths_by_run[job.name] < MAX_ATTEMPTS:
            self._assign(successor, job)
        else:
            reason = f"its process ended with {exit_reason}, {MAX_ATTEMPTS} times; {self.log} has what it printed"
            self._on_run_ended(successor, Ended(job.name, "failed", reason))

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
        if not self._has_reported_broken_fork:
            self._has_reported_broken_fork = True
            note = f"{BROKEN_FORKS.symptom}; the study continues without forks, with the same results"
            self.listener(TerminalMessage(job.name, note, is_note=True))

    def _start_successor(self, member: PoolProcess) -> PoolProcess:
        successor = self._start_member(member.gpu)
        self.members[self.members.index(member)] = successor
        return successor

    # Sharing GPUs.

    def _runs_on(self, gpu: int | None) -> list[str]:
        return [member.job.name for member in self.members if member.job is not None and member.gpu == gpu]

    def _has_room_on(self, gpu: int | None) -> bool:
        """Return whether the next run may start on this GPU. No other overtakes it, so a large one gets its turn."""
        return self._sharing is None or self._sharing.has_room(self.waiting[0].name, self._runs_on(gpu))

    def _fill_gpus(self) -> None:
        """Start waiting runs in new members, each on the GPU with the fewest runs that has room."""
        while self._sharing is not None and self._can_start_run():
            with_room = [gpu for gpu in self._gpus if self._has_room_on(gpu)]
            if not with_room:
                return
            gpu = min(with_room, key=lambda gpu: len(self._runs_on(gpu)))
            job = self.waiting.popleft()
            if self._runs_on(gpu):
                self._note_once(job, Note(SHARING_NOTE.format(at_once=self.at_once), Topic.COMMON))
            self.members.append(self._start_member(gpu))
            self._assign(self.members[-1], job)

    def _on_gpu_message(self, member: PoolProcess, job: RunJob, message: GpuPlan | GivesWay) -> None:
        assert self._sharing is not None
        self._sharing.learn(message)
        if isinstance(message, GpuPlan):
            return
        member.end()
        self.members.remove(member)
        if self._is_stopping:
            self.listener(Ended(job.name, "stopped"))
            return
        self.waiting.appendleft(job)
        if message.lacked_memory:
            self.listener(RunEvent(job.name, LACKED_MEMORY))
        if message.is_exclusive:
            self._note_once(job, Note(EXCLUSIVE_NOTE, Topic.COMMON))

    # Following the size of a cluster.

    def fill_cluster(self, largest: RunJob, interrupt: Interrupt) -> None:
        """From now on, have as many members as the cluster has room for runs like the `largest`."""
        self._interrupt = interrupt
        run_size = self._measure_in_member(self.members[0], largest)
        if run_size:
            self._cluster = ClusterWatch(self._start_member(gpu=None), largest.cluster, run_size)
            self._cluster.await_first_answer(len(self.waiting), interrupt)
            self.at_once = self._cluster.capacity.fitting
            self.members += [self._start_member(gpu=None) for _ in range(self.at_once - len(self.members))]

    def _measure_in_member(self, member: PoolProcess, job: RunJob) -> RunSize | None:
        """Return what a run needs of the cluster. This process must not connect to Ray itself, as it has to fork."""
        member.send(ProcessCall(partial(measure_run, job.experiment), with_snapshot(job, member)))
        while not member.connection.poll(POLL_INTERVAL_S):
            if self._interrupt.requested:
                member.kill()
            elif self._fork_examiner.is_stuck(member, job.experiment, self._interrupt):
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
            self.members.append(self._start_member(gpu=None))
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
