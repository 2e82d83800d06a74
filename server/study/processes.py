"""The processes in which the runs of a study execute.

The study holds a `PoolProcess` for each, and sends it a `RunJob` over a socket. The process runs `main`, which executes
one job after another, and answers with the messages of `reports.py`. A process is forked if possible, as the study has
imported everything already, and is otherwise spawned.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import TYPE_CHECKING, Any

from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.custom.tracebacks import format_exception, print_user_frames
from fedgen.errors import FedgenError
from fedgen.federation.samples import reusing_data
from fedgen.files.progress import reporting_to
from fedgen.machine.device import environment_for_gpu
from fedgen.server.pools.fork_server import fork_server, has_fresh_server, spawn
from fedgen.server.pools.fork_watch import ForkWatch
from fedgen.server.pools.forks import Process, can_fork, detach_descriptors, fork, wait_and_describe_exit
from fedgen.server.pools.pool import SHARE, Share
from fedgen.server.pools.project.snapshot import install_for_next_run
from fedgen.server.pools.ray_cluster import JoinedCluster
from fedgen.server.pools.ray_workers import workers_kept
from fedgen.server.pools.worker_output import copying_output
from fedgen.server.screen.warning_log import sending_warnings_to
from fedgen.server.store import own_sources
from fedgen.server.store.file_names import RESOLVED
from fedgen.server.study.preloading import await_preloading
from fedgen.server.study.reports import (
    Ended,
    Progress,
    Report,
    Reporter,
    format_leading_metric,
)

if TYPE_CHECKING:
    from fedgen.server.study.project import StudyProject
    from fedgen.settings.experiment import Experiment


@dataclass(frozen=True)
class RunJob:
    """One run for a process to execute.

    Attributes:
        name, folder, experiment: The run.
        search_path: The folders of the user's modules.
        project: A snapshot of the user's code and objects, which the pool makes for the receiving process.
        cluster: The Ray cluster that the study's program has joined, if any.
        accept_code: Whether a stored run may continue although the user's code has changed.
        writes_report: Whether the run gets a report when it ends.
        hides_test: Whether test metrics are kept out of the progress messages.
        sources, variables: The hashes of the user's files and variables, for the run to record.
        gpus: The number of this machine's GPUs, of which the run may get one.
        study_project: The source of `project`. It stays in the study's process.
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


def _prepare(job: RunJob) -> None:
    """Give this process the study's project and cluster."""
    if job.cluster is not None:
        job.cluster.adopt()
    own_sources.HASHES_AT_STUDY_START.update(job.sources)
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
                result = resume(
                    job.folder,
                    rounds=job.experiment.federation.rounds,
                    overrides=_resume_overrides(job.experiment),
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
    return Ended(
        job.name, result.state, result.message, format_leading_metric(result.metrics, job.hides_test, result.leading)
    )


def _resume_overrides(experiment: Experiment) -> dict[str, object]:
    """Return the settings that a resumed run takes from this command: where it runs, and what it logs."""
    overrides: dict[str, object] = {f"runtime.{key}": value for key, value in experiment.runtime}
    overrides |= {f"tracking.{key}": value for key, value in experiment.tracking}
    overrides["training.device"] = experiment.training.device
    return overrides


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
        if isinstance(message, Share):  # a new share of the cores, which applies to the current run at once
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
    """Run `main` in a fork, with its output redirected to the log."""
    os.environ.update(variables)
    output = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    detach_descriptors(keep=lambda descriptor, _: descriptor in (connection, output))
    for descriptor in (1, 2):
        os.dup2(output, descriptor)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)
    main(connection)


class PoolProcess:
    """The study's handle on one of its processes.

    Attributes:
        gpu: The number of the only GPU that it sees, or None for all.
        job: The run that it executes, if any.
        share: Its share of the machine's cores.
        has_begun: Whether that run has loaded its data.
        is_direct_fork: Whether it is a fork of the study's process, and so has the user's objects already.
        needs_verification: Whether it may see other custom code than the study, so that a trial must compare them.
        watch: Notices if a forked process hangs; None for a spawned one.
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
            self.process = start_process(
                theirs, log, threads, None if gpu is None else environment_for_gpu(gpu), may_fork
            )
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
        return wait_and_describe_exit(self.process)
