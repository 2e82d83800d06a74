"""The main loop of a process that executes the runs of a study.

The study sends it a `RunJob` at a time over a socket. It answers with progress messages, and finally with `Ended`.
The user's *project* is the custom code of the experiment, with its variables and objects.
"""

import os
import shutil
import signal
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import TYPE_CHECKING

from fedgen.basics.new_data import reading_new_data
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.custom.tracebacks import format_exception, print_user_frames
from fedgen.errors import FedgenError
from fedgen.federation.samples import reusing_data
from fedgen.files.progress import reporting_to
from fedgen.files.shared.outages import exists
from fedgen.files.shared.ownership import Claim, bound_by, check_owner
from fedgen.server.pools.on_ray.ray_cluster import JoinedCluster
from fedgen.server.pools.on_ray.ray_workers import workers_kept
from fedgen.server.pools.pool import SHARE, Share
from fedgen.server.pools.project.snapshot import install_for_next_run
from fedgen.server.pools.verification.verdicts import VERDICT_FOLDER
from fedgen.server.pools.worker_output import copying_output
from fedgen.server.screen.warning_log import sending_warnings_to
from fedgen.server.store.code_identity import CodeIdentity
from fedgen.server.store.file_names import PRIVACY, RESOLVED
from fedgen.server.store.moved_project import as_overrides, find_moves
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.store.superseded import supersede
from fedgen.server.study.execution.gpu_sharing import GpuShare, sharing_gpu
from fedgen.server.study.execution.messages import Ended, MessageSender, format_leading_metric
from fedgen.settings.text_encoding import changed_encoding

if TYPE_CHECKING:
    from fedgen.server.run.result import Result
    from fedgen.server.study.execution.project import StudyProject
    from fedgen.settings.experiment import Experiment


@dataclass(frozen=True)
class RunJob:
    """One run for a process to execute.

    Attributes:
        name, folder, experiment: The run.
        search_path: The folders of the user's modules.
        snapshot: The project in the form that the receiving process installs. It is added when the job is sent.
        cluster: The Ray cluster that the study's program has joined, if any.
        writes_report: Whether the run gets a report when it ends.
        hides_test_metrics: Whether test metrics are kept out of the progress messages.
        code: The identity of the user's code when the study started, for the run to record.
        gpus: The number of this machine's GPUs, of which the run may get one.
        gpu_share: The terms on which it shares that GPU with other runs. They are added when the job is sent.
        has_stored_data: Whether a stored run of the study has read the same files.
        claims: The study's claim to its folder, without which the run must write nothing.
        verdict_folder: Where the study's processes share their comparisons with workers. It is added with the snapshot.
        study_project: Makes the `snapshot`. It is removed when the job is sent.
    """

    name: str
    folder: Path
    experiment: Experiment
    search_path: tuple[str, ...]
    snapshot: ProjectSnapshot | None = None
    cluster: JoinedCluster | None = None
    writes_report: bool = False
    hides_test_metrics: bool = False
    code: CodeIdentity = field(default_factory=CodeIdentity)
    gpus: int = 0
    claims: tuple[Claim, ...] = ()
    verdict_folder: Path | None = None
    study_project: StudyProject | None = None
    has_stored_data: bool = False
    gpu_share: GpuShare | None = None


@dataclass(frozen=True)
class ProcessCall:
    """Asks a process for the result of a function, in the project of a `job`. The answer is None if that fails."""

    function: Callable[[], object]
    job: RunJob | None = None


def _prepare(job: RunJob) -> None:
    """Give this process the study's project and cluster."""
    if job.cluster is not None:
        job.cluster.adopt()  # so that its runs connect to the same cluster
    VERDICT_FOLDER.set(job.verdict_folder)
    if job.snapshot is not None:
        install_for_next_run(job.snapshot)


def _answer(call: ProcessCall) -> object:
    with suppress_unless_bug():  # the runs meet the same error, and report it
        if call.job is not None:
            _prepare(call.job)
        return call.function()
    return None


def run_job(job: RunJob, connection: Connection) -> Ended:
    """Execute a run to its end, from its checkpoint if it has one."""
    from fedgen.server.report.page import write_report
    from fedgen.server.run.result import RunFailed, RunStopped
    from fedgen.server.run.resuming.code_changes import hash_shared_state, using_identity_of_study

    sender = MessageSender(job.name, connection, job.hides_test_metrics)
    state_before: Mapping[str, str] = {}

    # The next run in this process would inherit the variables of the user's code, so the study is told if they may have
    # changed. After an error, they count as changed if there are any.
    try:
        _prepare(job)
        state_before = hash_shared_state(job.experiment)
        with (
            bound_by(job.claims),
            reading_new_data(not job.has_stored_data),
            using_identity_of_study(job.folder, job.code),
            copying_output(sender.on_output),
            reporting_to(sender.on_preparation),
            sending_warnings_to(sender.on_warning),
            sharing_gpu(job.name, job.gpu_share, connection),
        ):
            result = _start_or_resume(job, sender)
    except (RunFailed, RunStopped) as ended:
        # The run has begun, so it has a result like any other.
        result = ended.result
    except FedgenError as error:
        print_user_frames(error)
        return Ended(job.name, "refused", str(error), has_changed_variables=bool(state_before))
    except KeyboardInterrupt:  # a request to stop, before the first round
        return Ended(job.name, "stopped")
    except Exception as error:  # a component failed in a way that the run cannot explain
        raise_if_bug()
        traceback.print_exc()
        return Ended(job.name, "failed", format_exception(error), has_changed_variables=bool(state_before))

    if job.writes_report:
        with suppress_unless_bug():  # `fedgen report` draws it again, and says what is wrong
            write_report(job.folder)
    metric = format_leading_metric(result.metrics, job.hides_test_metrics, preferred=result.leading)
    return Ended(job.name, result.state, result.message, metric, hash_shared_state(job.experiment) != state_before)


def _start_or_resume(job: RunJob, sender: MessageSender) -> Result:
    from fedgen.server.run.loop_choice import loop_of
    from fedgen.server.run.start import resume, run

    has_begun = exists(job.folder / RESOLVED)
    if has_begun and loop_of(job.experiment).resumable:
        return resume(
            job.folder,
            rounds=job.experiment.federation.rounds,
            overrides=settings_for_resume(job.experiment, job.folder),
            observers=[sender],
            accept_code=True,  # the study has compared it
            progress=False,
        )
    check_owner(job.folder)
    if has_begun and exists(job.folder / PRIVACY):  # its releases still count in the epsilon of the study
        supersede(job.folder.parent.parent, [job.name])
    shutil.rmtree(job.folder, ignore_errors=True)  # left by an attempt that cannot be resumed
    return run(job.experiment, job.folder, observers=[sender], search_path=job.search_path, progress=False)


def settings_for_resume(experiment: Experiment, folder: Path) -> dict[str, object]:
    """Return what the run in a folder takes from this command: where it runs, where its data are, and what it logs."""
    overrides: dict[str, object] = {f"runtime.{key}": value for key, value in experiment.runtime}
    if "checkpoint_every" not in experiment.runtime.model_fields_set:  # earlier versions had a number as the default
        del overrides["runtime.checkpoint_every"]
    overrides |= {f"tracking.{key}": value for key, value in experiment.tracking}
    overrides["training.device"] = experiment.training.device
    stored = StoredRun(folder).config
    planned = experiment.model_dump()
    return overrides | as_overrides(stored, find_moves(stored, planned)) | changed_encoding(stored, planned)


def main(descriptor: int) -> None:
    """Execute the runs that arrive over the connection, until None arrives."""
    connection = Connection(descriptor)
    jobs: SimpleQueue[RunJob | ProcessCall | None] = SimpleQueue()
    Thread(target=_receive, args=(connection, jobs), daemon=True).start()
    with reusing_data(), workers_kept():  # each run takes over the loaded data and the Ray workers of the last
        while (job := jobs.get()) is not None:
            connection.send(run_job(job, connection) if isinstance(job, RunJob) else _answer(job))


def _receive(connection: Connection, jobs: SimpleQueue[RunJob | ProcessCall | None]) -> None:
    """Forward what arrives; end this process at once if the study has ended, as nobody waits for the run."""
    while True:
        try:
            message: RunJob | ProcessCall | Share | None = connection.recv()
        except EOFError, OSError:
            os.kill(os.getpid(), signal.SIGKILL)
        if isinstance(message, Share):  # a new share of the cores, which applies to the current run at once
            vars(SHARE).update(vars(message))  # in place, as the run's worker pool reads this global
        else:
            jobs.put(message)
