"""Starts the processes of a study, by forking this one, which has imported everything, or by spawning."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import TYPE_CHECKING, Self

from fedgen.basics.notes import Topic, WarningNote, topic_of
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.custom.tracebacks import format_exception, print_user_frames
from fedgen.errors import FedgenError
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation.samples import reusing_data
from fedgen.files.progress import reporting_to
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.machine.device import showing_only
from fedgen.server.pools.fork_server import fork_server, spawn
from fedgen.server.pools.fork_watch import ForkWatch
from fedgen.server.pools.forks import Process, can_fork, detach_descriptors, fork, how_ended
from fedgen.server.pools.pool import SHARE, Interrupt, Share, cores
from fedgen.server.pools.project.snapshot import install_for_next_run
from fedgen.server.pools.ray_cluster import JoinedCluster
from fedgen.server.pools.ray_workers import workers_kept
from fedgen.server.pools.worker_output import copying_output
from fedgen.server.screen.warning_log import sending_warnings_to
from fedgen.server.store import own_sources
from fedgen.server.store.file_names import RESOLVED
from fedgen.server.study.broken_forks import ForkExaminer
from fedgen.server.words import format_metric, leading_metric, measures
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import RoundRecord

if TYPE_CHECKING:
    from fedgen.settings.experiment import Experiment


PROGRESS_INTERVAL_S = 0.5
"""Seconds between reports of a run's progress."""


@dataclass(frozen=True)
class RunJob:
    """One run for a process to execute.

    `project` is the study's snapshot with this run's objects, and `cluster` the one that the study's program has
    joined. If `drawn` is set, the run's report is written when it ends. `hides_test` keeps test metrics out of the
    progress messages. `variables` and `sources` are the hashes for the run to record, and `gpus` is the number of this
    machine's GPUs from which it may get one.
    """

    name: str
    folder: Path
    experiment: Experiment
    search_path: tuple[str, ...]
    project: ProjectSnapshot | None = None
    cluster: JoinedCluster | None = None
    accept_code: bool = False
    drawn: bool = False
    hides_test: bool = False
    sources: Mapping[Path, str] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    gpus: int = 0


@dataclass(frozen=True)
class CapacityQuestion:
    """Asks a process how many runs like this `job` fit on their cluster at once."""

    job: RunJob


@dataclass(frozen=True)
class Progress:
    """A run has finished `done` of its `rounds`. `metric` is its leading metric, formatted for display."""

    name: str
    done: int
    rounds: int
    metric: str = ""


@dataclass(frozen=True)
class Happened:
    """A notable event during the rounds of a run, such as a lost worker."""

    name: str
    what: str


@dataclass(frozen=True)
class TerminalMessage:
    """Lines for the terminal: what a run's Ray workers have printed, or else a note that every view must show."""

    name: str
    text: str
    is_note: bool = False


@dataclass(frozen=True)
class Ended:
    """The end of a run, with the state of its result, or "refused" if it could not begin."""

    name: str
    state: str
    message: str = ""
    metric: str = ""


@dataclass(frozen=True)
class RunWarning:
    """A warning of a run, which the study shows once for all runs that have it."""

    name: str
    warning: WarningNote


Report = Progress | Happened | RunWarning | TerminalMessage | Ended


class Reporter(Observer):
    """Sends a run's progress and warnings to the study. It skips information from before the workers start."""

    def __init__(self, name: str, connection: Connection, hides_test: bool = False) -> None:
        self.name = name
        self.hides_test = hides_test
        self.connection = connection
        self.rounds = 0
        self._sent_at = 0.0
        self._busy = False

    def start(self, plan: Plan) -> None:
        self.rounds = plan.rounds
        self.connection.send(Progress(self.name, max(plan.first_round, 0), plan.rounds))

    def doing(self, what: str) -> None:
        self._busy = True

    def note(self, message: str) -> None:
        if topic_of(message) in (Topic.WAITING, Topic.PROJECT):
            self.connection.send(TerminalMessage(self.name, message, is_note=True))
        elif self._busy and not isinstance(message, WarningNote):
            self.connection.send(Happened(self.name, message))

    def on_warning(self, warning: WarningNote) -> None:
        if warning.topic != Topic.PROJECT:  # `note` sends these
            self.connection.send(RunWarning(self.name, warning))

    def on_preparation(self, activity: str) -> None:
        if topic_of(activity) == Topic.WAITING:
            self.note(activity)

    def on_output(self, text: str) -> None:
        self.connection.send(TerminalMessage(self.name, text))

    def round(self, record: RoundRecord) -> None:
        if time.monotonic() - self._sent_at >= PROGRESS_INTERVAL_S:
            self._sent_at = time.monotonic()
            metric = leading(record.metrics, self.hides_test)
            self.connection.send(Progress(self.name, record.round + 1, self.rounds, metric))


def leading(metrics: object, hides_test: bool = False) -> str:
    """Format the leading metric, such as "accuracy 97.50 %"."""
    known = measures(metrics)
    name = leading_metric(name for name in known if not (hides_test and MetricName.of(name).split == "test"))
    return "" if name is None else format_metric(name, known[name])


def _prepare(job: RunJob) -> None:
    """Give this process the study's project and cluster."""
    if job.cluster is not None:
        job.cluster.adopt()
    own_sources.OF_STUDY.update(job.sources)
    if job.project is not None:
        install_for_next_run(job.project)


def _count_fitting_runs(job: RunJob) -> int:
    from fedgen.server.study.capacity import count_fitting_runs

    try:
        _prepare(job)
    except FedgenError:  # each run reports it
        return 1
    return count_fitting_runs(job.experiment)


def run_job(job: RunJob, connection: Connection) -> Ended:
    """Execute a run to its end, from its checkpoint if it has one."""
    from fedgen.server.report.page import write_report
    from fedgen.server.run.changes import compared_by_study
    from fedgen.server.run.loops import loop_of
    from fedgen.server.run.result import RunFailed, RunStopped
    from fedgen.server.run.start import resume, run

    reporter = Reporter(job.name, connection, job.hides_test)
    try:
        _prepare(job)
        with (
            compared_by_study(job.variables),
            copying_output(reporter.on_output),
            reporting_to(reporter.on_preparation),
            sending_warnings_to(reporter.on_warning),
        ):
            if (job.folder / RESOLVED).exists() and loop_of(job.experiment).resumable:
                own = {"runtime": job.experiment.runtime, "tracking": job.experiment.tracking}
                changes = {f"{table}.{key}": value for table, section in own.items() for key, value in section}
                changes["training.device"] = job.experiment.training.device
                rounds = job.experiment.federation.rounds
                result = resume(
                    job.folder,
                    rounds=rounds,
                    overrides=changes,
                    observers=[reporter],
                    accept_code=job.accept_code,
                    progress=False,
                )
            else:
                shutil.rmtree(job.folder, ignore_errors=True)  # of a process that was killed before its first round
                result = run(
                    job.experiment, job.folder, observers=[reporter], search_path=job.search_path, progress=False
                )
    except (RunFailed, RunStopped) as ended:
        result = ended.result
    except FedgenError as error:
        print_user_frames(error)
        return Ended(job.name, "refused", str(error))
    except KeyboardInterrupt:  # a request to stop, before the first round
        return Ended(job.name, "stopped")
    except Exception as error:  # a component failed in a way that the run cannot explain
        raise_if_bug()
        traceback.print_exc()
        return Ended(job.name, "failed", format_exception(error))
    if job.drawn:
        with suppress_unless_bug():  # `fedgen report` draws it again, and says what is wrong
            write_report(job.folder)
    return Ended(job.name, result.state, result.message, leading(result.metrics, job.hides_test))


def main(descriptor: int) -> None:
    """Execute the runs that arrive over the connection, until None arrives."""
    connection = Connection(descriptor)
    jobs: SimpleQueue[RunJob | CapacityQuestion | None] = SimpleQueue()
    Thread(target=_receive, args=(connection, jobs), daemon=True).start()
    with reusing_data(), workers_kept():
        while (job := jobs.get()) is not None:
            connection.send(run_job(job, connection) if isinstance(job, RunJob) else _count_fitting_runs(job.job))


def _receive(connection: Connection, jobs: SimpleQueue[RunJob | CapacityQuestion | None]) -> None:
    """Forward what arrives; end this process at once if the study has ended, as nobody waits for the run."""
    while True:
        try:
            message: RunJob | CapacityQuestion | Share | None = connection.recv()
        except (EOFError, OSError):
            os.kill(os.getpid(), signal.SIGKILL)
        if isinstance(message, Share):
            vars(SHARE).update(vars(message))
        else:
            jobs.put(message)


def start_process(
    connection: socket.socket,
    log: Path,
    threads: int,
    variables: Mapping[str, str] | None = None,
    may_fork: bool = True,
) -> Process:
    """Start a process that receives runs over the connection, prints to `log`, and uses `threads` torch threads.

    `variables` are added to its environment.
    """
    if may_fork and can_fork(threads):
        return fork(lambda: _serve(connection.fileno(), log, variables or {}))
    with log.open("ab") as output:
        return spawn("fedgen.server.study.processes:main", connection, output, fork_server(threads), variables)


def _serve(connection: int, log: Path, variables: Mapping[str, str]) -> None:
    os.environ.update(variables)
    output = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    detach_descriptors(keep=lambda descriptor, _: descriptor in (connection, output))
    for descriptor in (1, 2):
        os.dup2(output, descriptor)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)
    main(connection)


MAX_ATTEMPTS = 2
"""The number of attempts for a run whose process dies."""

TICK_S = 0.5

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


class PoolProcess:
    """One process of the pool, with the run that it executes. It sees only the GPU number `gpu`, if given.

    Only a fork has a `watch`. Its run `has_begun` once it has loaded its data.
    """

    def __init__(self, log: Path, threads: int, gpu: int | None, may_fork: bool = True) -> None:
        self.gpu = gpu
        ours, theirs = socket.socketpair()
        self.connection = Connection(ours.detach())
        self.job: RunJob | None = None
        self.share = Share()
        self.has_begun = False
        is_fork = (may_fork and can_fork(threads)) or fork_server(threads) is not None
        with theirs:
            self.process = start_process(theirs, log, threads, None if gpu is None else showing_only(gpu), may_fork)
        self.watch = ForkWatch(self.process.pid, listeners=1) if is_fork else None  # the thread of `_receive`

    def send(self, message: RunJob | CapacityQuestion | Share | None) -> None:
        with suppress(OSError):  # the process has died, which `receive` notices
            self.connection.send(message)

    def receive(self) -> Report | None:
        """Return the next report, or None if the process has died."""
        try:
            report: Report = self.connection.recv()
        except (EOFError, OSError):
            return None
        self.has_begun = self.has_begun or isinstance(report, Progress)
        if self.watch is not None:
            self.watch.restart()
        return report

    def receive_count(self) -> int:
        """Return the answer to a `CapacityQuestion`, or 1 if there is none."""
        with suppress(EOFError, OSError):
            return int(self.connection.recv())
        return 1

    def stop(self) -> None:
        """Ask the run to stop after a checkpoint."""
        self.process.send_signal(signal.SIGTERM)

    def end(self) -> str:
        self.connection.close()
        return how_ended(self.process)


class RunPool:
    """Executes runs, `at_once` at a time, in processes that end with the context. `listener` gets their reports.

    Several processes take one each of the jobs' `gpus`, in turn.
    """

    def __init__(self, jobs: Sequence[RunJob], at_once: int, log: Path, listener: Listener) -> None:
        gpus = max((job.gpus for job in jobs), default=0)
        self.waiting = deque(jobs)
        self.at_once = min(at_once, len(jobs))
        self.log = log
        self.listener = listener
        self.tries: Counter[str] = Counter()
        self._examiner = ForkExaminer()
        self._has_noted_forks = False
        self._project_notes: set[str] = set()
        self.threads = max((job.experiment.training.threads for job in jobs), default=1)
        divides_gpus = gpus and self.at_once > 1
        # A fork of a process that has once been connected to Ray cannot connect again.
        self._may_fork = "ray" not in sys.modules or not any(map(_may_use_ray, jobs))
        self.members = [self._start(number % gpus if divides_gpus else None) for number in range(self.at_once)]

    def _start(self, gpu: int | None) -> PoolProcess:
        return PoolProcess(self.log, self.threads, gpu, self._may_fork)

    def fill_cluster(self, largest: RunJob, interrupt: Interrupt) -> None:
        """Add a process for each further run like the `largest` for which the cluster and this machine have room."""
        member = self.members[0]
        member.send(CapacityQuestion(largest))
        while not member.connection.poll(TICK_S):
            if interrupt.requested:
                member.process.send_signal(signal.SIGKILL)
            elif self._is_stuck(member, largest, interrupt):
                member = self._replace_fork(member, largest)
                member.send(CapacityQuestion(largest))
        self.at_once = min(member.receive_count(), len(self.waiting))
        self.members += [self._start(None) for _ in range(self.at_once - len(self.members))]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for member in self.members:
            member.end()

    def run(self, interrupt: Interrupt) -> None:
        """Execute all runs. After a request to stop, wait only for those that are in progress."""
        stopped = False
        for member in self.members:  # assign all runs before the cores are divided
            member.job = self.waiting.popleft()
        self._share_cores()
        for member in self.members:
            member.send(member.job)
        while busy := [member for member in self.members if member.job is not None]:
            if interrupt.requested and not stopped:
                stopped = True
                self.waiting.clear()
                for member in busy:
                    member.stop()
            ready = wait([member.connection for member in busy], TICK_S)
            for member in busy:
                job = member.job
                assert job is not None
                if member.connection in ready:
                    self._handle_report(member, job, interrupt, stopped)
                elif self._is_stuck(member, job, interrupt):
                    self._restart(member, job, stopped)

    def _is_stuck(self, member: PoolProcess, job: RunJob, interrupt: Interrupt) -> bool:
        watch = member.watch
        return watch is not None and self._examiner.is_stuck(watch, job.experiment, member.has_begun, interrupt)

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

    def _restart(self, member: PoolProcess, job: RunJob, stopped: bool) -> None:
        """Give the run of a broken fork to a spawned process."""
        member = self._replace_fork(member, job)
        if stopped:
            self.listener(Ended(job.name, "stopped"))
        else:
            self._assign(member, job)

    def _handle_report(self, member: PoolProcess, job: RunJob, interrupt: Interrupt, stopped: bool) -> None:
        """Forward a process's messages; give it the next run, or its run to a new process if it has died."""
        report = member.receive()
        if isinstance(report, TerminalMessage) and topic_of(report.text) == Topic.PROJECT:
            if report.text in self._project_notes:
                return
            self._project_notes.add(report.text)
        may_blame_fork = member.watch is not None and not member.has_begun and not stopped
        if may_blame_fork and _may_be_data_fault(report) and self._examiner.cannot_load(job.experiment, interrupt):
            self._restart(member, job, stopped)
            return
        if report is None:
            how = member.end()
            member = self._replace(member)
            self.tries[job.name] += 1
            if self.tries[job.name] < MAX_ATTEMPTS and not stopped:
                self._assign(member, job)
                return
            died = f"its process ended with {how}, {MAX_ATTEMPTS} times; {self.log} has what it printed"
            report = Ended(job.name, "stopped") if stopped else Ended(job.name, "failed", died)
        if isinstance(report, Ended):
            member.job = None
            if self.waiting:
                self._assign(member, self.waiting.popleft())
            else:
                member.send(None)  # it ends, and leaves its Ray workers to the others
                self._share_cores()
        self.listener(report)

    def _assign(self, member: PoolProcess, job: RunJob) -> None:
        member.job = job
        member.has_begun = False
        self._share_cores()
        member.send(job)

    def _share_cores(self) -> None:
        """Divide the cores among the runs in progress, so that the last ones have more workers each."""
        busy = [member for member in self.members if member.job is not None]
        for number, member in enumerate(busy):
            share = Share(max(1, (cores() + number) // len(busy)), number, len(busy))
            if member.share != share:
                member.share = share
                member.send(share)

    def _replace(self, member: PoolProcess) -> PoolProcess:
        new = self._start(member.gpu)
        self.members[self.members.index(member)] = new
        return new
