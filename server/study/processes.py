"""Starts the processes of a study, by forking this one, which has imported everything, or by spawning."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import TYPE_CHECKING, Any

from fedgen.basics.notes import Topic, WarningNote, topic_of
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.custom.tracebacks import format_exception, print_user_frames
from fedgen.errors import FedgenError
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation.samples import reusing_data
from fedgen.files.progress import reporting_to
from fedgen.machine.device import showing_only
from fedgen.server.pools.fork_server import fork_server, has_fresh_server, spawn
from fedgen.server.pools.fork_watch import ForkWatch
from fedgen.server.pools.forks import Process, can_fork, detach_descriptors, fork, how_ended
from fedgen.server.pools.pool import SHARE, Share
from fedgen.server.pools.project.snapshot import install_for_next_run
from fedgen.server.pools.ray_cluster import JoinedCluster
from fedgen.server.pools.ray_workers import workers_kept
from fedgen.server.pools.worker_output import copying_output
from fedgen.server.screen.warning_log import sending_warnings_to
from fedgen.server.store import own_sources
from fedgen.server.store.file_names import RESOLVED
from fedgen.server.study.preloading import await_preloading
from fedgen.server.words import format_metric, leading_metric, measures
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import RoundRecord

if TYPE_CHECKING:
    from fedgen.server.study.project import StudyProject
    from fedgen.settings.experiment import Experiment


PROGRESS_INTERVAL_S = 0.5
"""Seconds between reports of a run's progress."""


@dataclass(frozen=True)
class RunJob:
    """One run for a process to execute.

    `project` is the study's snapshot with this run's objects, and `cluster` the one that the study's program has
    joined. If `writes_report` is set, the run gets a report when it ends. `hides_test` keeps test metrics out of the
    progress messages. `variables` and `sources` are the hashes for the run to record, and `gpus` is the number of this
    machine's GPUs from which it may get one. The pool replaces `study_project` by the `project` that a process needs.
    """

    name: str
    folder: Path
    experiment: Experiment
    search_path: tuple[str, ...]
    project: ProjectSnapshot | None = None
    cluster: JoinedCluster | None = None
    accept_code: bool = False
    writes_report: bool = False
    hides_test: bool = False
    sources: Mapping[Path, str] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    gpus: int = 0
    study_project: StudyProject | None = None


@dataclass(frozen=True)
class ProcessCall:
    """Asks a process for the result of a function, in the project of a `job`. The answer is None if that fails."""

    function: Callable[[], object]
    job: RunJob | None = None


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
        self._leading = ""

    def start(self, plan: Plan) -> None:
        self.rounds = plan.rounds
        self._leading = plan.leading
        self.connection.send(Progress(self.name, max(plan.first_round, 0), plan.rounds))

    def doing(self, what: str) -> None:
        self._busy = True

    def note(self, message: str) -> None:
        if topic_of(message) in (Topic.WAITING, Topic.PROJECT, Topic.COMMON):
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
            metric = leading(record.metrics, self.hides_test, self._leading)
            self.connection.send(Progress(self.name, record.round + 1, self.rounds, metric))


def leading(metrics: object, hides_test: bool = False, preferred: str = "") -> str:
    """Format the leading metric, such as "accuracy 97.50 %"."""
    known = measures(metrics)
    shown = [name for name in known if not (hides_test and MetricName.of(name).split == "test")]
    name = leading_metric(shown, preferred)
    return "" if name is None else format_metric(name, known[name])


def _prepare(job: RunJob) -> None:
    """Give this process the study's project and cluster."""
    if job.cluster is not None:
        job.cluster.adopt()
    own_sources.OF_STUDY.update(job.sources)
    if job.project is not None:
        install_for_next_run(job.project)


def _answer(call: ProcessCall) -> object:
    with suppress_unless_bug():  # each run reports it
        if call.job is not None:
            _prepare(call.job)
        return call.function()
    return None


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
    if job.writes_report:
        with suppress_unless_bug():  # `fedgen report` draws it again, and says what is wrong
            write_report(job.folder)
    return Ended(job.name, result.state, result.message, leading(result.metrics, job.hides_test, result.leading))


def main(descriptor: int) -> None:
    """Execute the runs that arrive over the connection, until None arrives."""
    connection = Connection(descriptor)
    jobs: SimpleQueue[RunJob | ProcessCall | None] = SimpleQueue()
    Thread(target=_receive, args=(connection, jobs), daemon=True).start()
    with reusing_data(), workers_kept():
        while (job := jobs.get()) is not None:
            connection.send(run_job(job, connection) if isinstance(job, RunJob) else _answer(job))


def _receive(connection: Connection, jobs: SimpleQueue[RunJob | ProcessCall | None]) -> None:
    """Forward what arrives; end this process at once if the study has ended, as nobody waits for the run."""
    while True:
        try:
            message: RunJob | ProcessCall | Share | None = connection.recv()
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


class PoolProcess:
    """One process of the pool, with the run that it executes. It sees only the GPU number `gpu`, if given.

    Only a fork has a `watch`. It `is_direct_fork` of this process, or else `needs_verification` unless it comes from
    this study's fork server. Its run `has_begun` once it has loaded its data.
    """

    def __init__(self, log: Path, threads: int, gpu: int | None, may_fork: bool = True) -> None:
        self.gpu = gpu
        ours, theirs = socket.socketpair()
        self.connection = Connection(ours.detach())
        self.job: RunJob | None = None
        self.share = Share()
        self.has_begun = False
        await_preloading()
        self.is_direct_fork = may_fork and can_fork(threads)
        self.needs_verification = not (self.is_direct_fork or has_fresh_server(threads))
        is_fork = self.is_direct_fork or fork_server(threads) is not None
        with theirs:
            self.process = start_process(theirs, log, threads, None if gpu is None else showing_only(gpu), may_fork)
        self.watch = ForkWatch(self.process.pid, listeners=1) if is_fork else None  # the thread of `_receive`

    def send(self, message: RunJob | ProcessCall | Share | None) -> None:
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

    def receive_answer(self) -> Any:
        """Return the answer to a `ProcessCall`, or None if the process has died."""
        with suppress(EOFError, OSError):
            return self.connection.recv()
        return None

    def stop(self) -> None:
        """Ask the run to stop after a checkpoint."""
        self.process.send_signal(signal.SIGTERM)

    def end(self) -> str:
        self.connection.close()
        return how_ended(self.process)
