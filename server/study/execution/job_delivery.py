"""Prepares a run for the process that will execute it, which needs the same custom code as the study."""

import os
from dataclasses import replace
from functools import partial

from fedgen.errors import StopRequested
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.verification.comparison import code_to_verify, try_here
from fedgen.server.pools.verification.trial import TrialRequest, TrialResult
from fedgen.server.study.execution.pool_process import PoolProcess
from fedgen.server.study.execution.process_loop import ProcessCall, RunJob
from fedgen.server.study.execution.project import StudyProject

POLL_INTERVAL_S = 0.5


def may_use_ray(job: RunJob) -> bool:
    runtime = job.experiment.runtime
    if runtime.backend != "auto":
        return runtime.backend == "ray"
    has_address = bool(runtime.address or os.environ.get("RAY_ADDRESS"))
    return has_address or runtime.is_collective or job.experiment.training.device != "cpu"


def with_snapshot(job: RunJob, process: PoolProcess) -> RunJob:
    """Return the job as it is sent, with the snapshot of the user's code that this process needs."""
    if job.study_project is None:
        return job
    inherits_variables = process.is_direct_fork and not may_use_ray(job)  # Ray workers inherit nothing
    snapshot = job.study_project.snapshot_for(job.experiment, inherits_variables)
    verdict_folder = job.study_project.verdict_folder if code_to_verify(job.experiment) else None
    return replace(job, snapshot=snapshot, verdict_folder=verdict_folder, study_project=None)


def verify_custom_code(project: StudyProject, process: PoolProcess, job: RunJob, interrupt: Interrupt) -> str:
    """Run the same short trial here and in a process that has imported the custom code again. Return a note, or "".

    The job must have its snapshot. Raises WorkerDiffers if the results differ.
    """

    def try_in_process(request: TrialRequest) -> TrialResult:
        process.send(ProcessCall(partial(try_here, job.experiment, request), job))
        while not process.connection.poll(POLL_INTERVAL_S):
            if interrupt.requested:
                process.kill()
        return process.receive_answer() or TrialResult(given_up="the process of a run gave no answer")

    try:
        return project.verify(job.experiment, try_in_process, interrupt)
    except StopRequested:  # the pool notices the request too, and stops the runs
        return ""
