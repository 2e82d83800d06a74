"""Decides how many runs of a study execute at once, and whether they share GPUs or a cluster."""

from math import ceil
from typing import Literal

from fedgen.machine.device import chosen_gpu, device_name, gpus, has_gpu
from fedgen.machine.ray_task import inherited_address
from fedgen.server.pools.pool import cores
from fedgen.server.run.backend import local_workers_backend, uses_cluster
from fedgen.server.study.execution.gpu_sharing import MAX_RUNS_PER_GPU, GpuSharing
from fedgen.server.study.execution.process_loop import RunJob
from fedgen.settings.experiment import Experiment

AtOnce = int | Literal["auto"]


def count_concurrent_runs(wanted: AtOnce, experiment: Experiment, runs: int) -> int:
    """Return the number of concurrent runs. "auto" fills the CPU cores, or begins with 1 for each GPU or for Ray."""
    runtime = experiment.runtime
    if runtime.sites is not None:  # sites train for one run at a time
        return 1
    if wanted != "auto":
        return min(wanted, max(runs, 1))
    asks_for_workers = runtime.backend == "processes" or (runtime.backend == "auto" and runtime.workers != "auto")
    backend = local_workers_backend() if asks_for_workers else runtime.backend
    if backend == "ray" or names_cluster(experiment):
        return 1
    if device_name(experiment.training.device) != "cpu":
        return max(1, min(gpus_to_divide(experiment), runs)) if _trains_on_own_gpu(experiment) else 1
    cores_per_run = 1 if runtime.workers == "auto" else runtime.workers
    return max(1, min(cores() // cores_per_run, runs))


def plan_gpu_sharing(wanted: AtOnce, experiment: Experiment, runs: int) -> GpuSharing | None:
    """Return how the runs share this machine's GPUs, or None if they do not. With "auto", each needs its own cores."""
    if not _trains_on_own_gpu(experiment):
        return None
    cards = max(1, gpus_to_divide(experiment))
    at_once = min(MAX_RUNS_PER_GPU * cards, cores() // experiment.training.threads) if wanted == "auto" else wanted
    at_once = min(at_once, runs)
    return GpuSharing(at_once, ceil(at_once / cards), is_planned=wanted == "auto") if at_once > cards else None


def _trains_on_own_gpu(experiment: Experiment) -> bool:
    """Return whether a run of a study trains on a GPU of this machine, without Ray workers or sites."""
    runtime = experiment.runtime
    has_ray_workers = runtime.backend == "ray" or runtime.workers != "auto" or runtime.is_collective
    is_local = runtime.sites is None and not has_ray_workers and not names_cluster(experiment)
    return is_local and has_gpu(device_name(experiment.training.device))


def names_cluster(experiment: Experiment) -> bool:
    """Return whether the run uses the Ray of an address, also "local", or one that this program has joined."""
    runtime = experiment.runtime
    inherited = runtime.backend == "auto" and bool(inherited_address(experiment.training.on_gpu))
    return runtime.address is not None or inherited or uses_cluster(experiment)


def gpus_to_divide(experiment: Experiment) -> int:
    """Return the number of this machine's GPUs on which runs may train; 0 if they use none, or one that is chosen."""
    device = device_name(experiment.training.device)
    return gpus() if device == "cuda" and chosen_gpu(device) is None and not names_cluster(experiment) else 0


def size_of_job(job: RunJob) -> tuple[bool, int, int]:
    """Order runs by what they need of a cluster: GPUs, then workers, then clients."""
    experiment = job.experiment
    workers = 1 if experiment.runtime.workers == "auto" else experiment.runtime.workers
    return experiment.training.on_gpu, workers, experiment.data.clients
