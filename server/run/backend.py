"""`runtime.backend = "auto"`: where the blocks of a run are computed. On CPUs the result does not depend on it."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from math import ceil
from typing import Literal

from fedgen import registry
from fedgen.basics.notes import Topic
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.defaults.resolve_auto import coordinates_on_host, resolve_device
from fedgen.federation.model.gpu_trial import custom_model_keys
from fedgen.federation.trials.probe_result import ProbeResult
from fedgen.files.progress import say
from fedgen.machine.device import chosen_gpu, gpus, has_gpu
from fedgen.machine.linux import is_linux
from fedgen.machine.ray_task import TaskResources, inherited_address, task_resources
from fedgen.server.formatting import format_count
from fedgen.server.pools.pool import Interrupt, cores, default_workers, results_or_raise
from fedgen.settings.experiment import Experiment, with_values


@dataclass(frozen=True)
class Backend:
    """The backend, and the reason if "auto" chose it. With `sparing`, workers start only if they save time."""

    name: Literal["processes", "ray", "serial"]
    reason: str = ""
    sparing: bool = False


def local_workers_backend() -> Literal["processes", "ray"]:
    """Return the backend of worker processes on this machine. The process pool needs Linux."""
    return "processes" if is_linux() else "ray"


def backend_of(federation: Federation, environment: Mapping[str, str] = os.environ) -> Backend:
    """Choose the backend. `environment` may set RAY_ADDRESS.

    Where Ray replaces the process pool, it is used only if the run asks for workers, as it starts slowly.
    """
    backend = _preferred_backend(federation, environment)
    if backend.name != "processes" or local_workers_backend() == "processes":
        return backend
    if backend.sparing:
        return Backend("serial", "local worker processes need Linux; set runtime.workers to use Ray workers")
    return Backend("ray", "local worker processes need Linux")


def _preferred_backend(federation: Federation, environment: Mapping[str, str]) -> Backend:
    runtime = federation.experiment.runtime
    if runtime.backend != "auto":
        return Backend(runtime.backend)
    on_gpu = federation.experiment.training.on_gpu
    if runtime.address is not None or inherited_address(on_gpu, environment):
        return Backend("ray", f"{'RAY_ADDRESS' if runtime.address is None else 'runtime.address'} is given")
    if runtime.is_collective:
        return Backend("ray", 'runtime.transport = "collective"')
    if task := _confining_task(federation.experiment):
        return _backend_in_task(federation, task)
    if runtime.workers != "auto":
        return Backend("ray" if on_gpu else "processes", "runtime.workers is given")
    if on_gpu and not gpus() and _has_joined_ray():
        return Backend("ray", "this program has joined Ray, and has no GPU itself")
    if federation.method_traits.own_server and not _has_joined_ray():  # clients must not share the server's process
        return Backend("ray" if on_gpu else "processes")
    if blocks_a_round(federation) < 2:
        return Backend("serial", "a round is one block, which one worker would train alone")
    if (gpu := chosen_gpu(federation.experiment.training.device)) is not None:
        return Backend("serial", f"the run is to use GPU {gpu} alone")
    if _has_joined_ray():
        return Backend("ray", "this program has joined Ray")
    if (gpus() if on_gpu else cores()) < 2:
        return Backend("serial", f"there is one {'GPU' if on_gpu else 'CPU core'}")
    if on_gpu:
        return Backend("ray", f"each of {gpus()} GPUs has a worker")
    few = blocks_a_round(federation)
    idle = f"{few} of {cores()} CPU cores can train, one for each block of clients" if few < cores() else ""
    return Backend("processes", idle, sparing=True)


def _confining_task(experiment: Experiment) -> TaskResources | None:
    """Return the resources of the Ray task in which the run trains, unless its settings ask for Ray workers."""
    runtime = experiment.runtime
    if runtime.backend == "ray" or runtime.address is not None or runtime.is_collective:
        return None
    return task_resources(experiment.training.on_gpu)


def _backend_in_task(federation: Federation, task: TaskResources) -> Backend:
    """Choose a backend without Ray workers, which would need resources besides those that the task holds."""
    experiment = federation.experiment
    if experiment.training.on_gpu:
        which = "the GPU" if task.gpus == 1 else f"one of the {task.gpus} GPUs"
        return Backend("serial", f"the run uses {which} of its Ray task")
    if not is_linux():
        return Backend("serial", "the run is inside a Ray task, and local worker processes need Linux")
    reason = f"the run uses the {format_count(task.cpus, 'CPU')} of its Ray task"
    if experiment.runtime.workers != "auto" or federation.method_traits.own_server:
        return Backend("processes", reason)
    if min(cores(), blocks_a_round(federation)) < 2:
        return Backend("serial", reason)
    return Backend("processes", reason, sparing=True)


def spare_cores(federation: Federation, backend: Backend) -> int:
    """Return the CPU cores that each training process of a backend without Ray has left for readers."""
    runtime = federation.experiment.runtime
    workers = 1 if backend.name == "serial" else default_workers() if runtime.workers == "auto" else runtime.workers
    return default_workers() // min(workers, blocks_a_round(federation)) - federation.experiment.training.threads


def idle_gpu_notes(experiment: Experiment) -> list[str]:
    """Return a note if the experiment leaves the device at its default, although this machine has a GPU."""
    if experiment.training.device != "cpu" or "device" in experiment.training.model_fields_set or not gpus():
        return []
    return [
        Topic.IDLE_GPU.warning(
            'this machine has a GPU, but the default training.device = "cpu" trains on the CPU, also a module that is '
            'on a GPU; set training.device = "cuda" to use it'
        )
    ]


def _has_joined_ray() -> bool:
    return "ray" in sys.modules and bool(sys.modules["ray"].is_initialized())


def uses_cluster(experiment: Experiment) -> bool:
    """Return whether the run may train on a Ray that it does not start: one that is named, or that was joined."""
    runtime = experiment.runtime
    if runtime.backend not in ("auto", "ray") or runtime.sites is not None or _confining_task(experiment):
        return False
    if _has_joined_ray():
        from fedgen.server.pools.on_ray.ray_cluster import is_own_ray

        return not is_own_ray()
    return (runtime.address or os.environ.get("RAY_ADDRESS") or "local") != "local"


def coordinator_of(experiment: Experiment) -> Federation:
    """Build the coordinator's federation. With Ray it stays on the host, and device "auto" follows the cluster."""
    runtime = experiment.runtime
    if task := _confining_task(experiment):
        return Federation(experiment if task.gpus else resolve_device(experiment, gpus=0))
    may_use_ray = runtime.backend in ("auto", "ray")
    has_cluster = may_use_ray and bool(runtime.address or os.environ.get("RAY_ADDRESS") or _has_joined_ray())
    if has_cluster and experiment.training.device == "auto":
        from fedgen.server.pools.on_ray.ray_cluster import cluster_gpus

        experiment = resolve_device(experiment, cluster_gpus(runtime.address))
    if has_cluster and custom_model_keys(experiment) and not has_gpu(experiment.training.device):
        return _tried_on_worker(experiment)
    undecided = may_use_ray and not coordinates_on_host(experiment) and resolve_device(experiment).training.on_gpu
    if not (undecided and (has_cluster or gpus() > 1 or runtime.workers != "auto")):
        return Federation(experiment)
    federation = Federation(experiment, on_host=True)  # the backend depends on its blocks
    if backend_of(federation).name == "ray":
        return federation
    return Federation(experiment, federation.data, federation.client_split, probe=federation.probe, on_host=False)


def _tried_on_worker(experiment: Experiment) -> Federation:
    """Build the federation of a coordinator without a GPU, with the trials of custom code on a worker's."""
    from fedgen.server.pools.on_ray.ray_cluster import cluster_gpus
    from fedgen.server.pools.on_ray.ray_pool import RayPool

    try:
        has_gpus = cluster_gpus(experiment.runtime.address) > 0
    except FedgenError:  # which the run reports when it needs the cluster
        has_gpus = False
    if not has_gpus:
        return Federation(experiment, on_host=True)
    alone = with_values(experiment, runtime={"workers_per_gpu": 1})
    untried = Federation(alone, probe=ProbeResult.without_trial("a worker is to try it"), on_host=True)
    with closing(RayPool(untried, 1, Interrupt(), registry.search_folders(), _show_wait, is_trial=True)) as pool:
        (probe,) = results_or_raise(
            pool.map(_probe_on_worker, [experiment], None), "the model could not be tried on a GPU"
        )
    return Federation(experiment, untried.data, untried.client_split, probe=probe, on_host=True)


def _show_wait(event: str, reason: str, **details: object) -> None:
    """Say why the trial's worker is missing. The run's own workers repeat all other events."""
    if event == "workers":
        say(reason)


def _probe_on_worker(untried: Federation, _: None, experiment: Experiment) -> ProbeResult:
    return Federation(experiment, untried.data, untried.client_split, on_host=False).probe


def blocks_a_round(federation: Federation) -> int:
    """Return the mean number of blocks per round."""
    clients = clients_a_round(federation)
    return ceil(clients / min(int(federation.experiment.training.block), clients))


def clients_a_round(federation: Federation) -> int:
    """Mean number of clients per round; in virtual time, of peers whose training ends in a tick."""
    experiment = federation.experiment
    if experiment.federation.buffer:  # workers also train clients whose updates are not due yet
        return max(experiment.cohort_size, min(experiment.concurrency, 2 * int(experiment.training.block)))
    if experiment.federation.mode == "star" or experiment.gossip.clock == "rounds":
        return experiment.cohort_size
    least, most = experiment.virtual_time.training_ticks
    return ceil(experiment.cohort_size / ((least + most) / 2))
