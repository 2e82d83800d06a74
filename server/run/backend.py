"""`runtime.backend = "auto"`: where the blocks of a run are computed. On CPUs the result does not depend on it."""

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil
from typing import Literal

from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.machine.device import chosen_gpu, gpus
from fedgen.machine.linux import is_linux
from fedgen.machine.ray_task import TaskResources, inherited_address, task_resources
from fedgen.server.formatting import format_count
from fedgen.server.pools.pool import cores, default_workers
from fedgen.settings.experiment import Experiment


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

    # The first case that applies decides. These follow from the settings, the surroundings or the method.
    on_gpu = federation.experiment.training.on_gpu
    if runtime.address is not None or inherited_address(on_gpu, environment):
        return Backend("ray", f"{'RAY_ADDRESS' if runtime.address is None else 'runtime.address'} is given")
    if runtime.is_collective:
        return Backend("ray", 'runtime.transport = "collective"')
    if task := confining_task(federation.experiment):
        return _backend_in_task(federation, task)
    if runtime.workers != "auto":
        return Backend("ray" if on_gpu else "processes", "runtime.workers is given")
    if on_gpu and not gpus() and has_joined_ray():
        return Backend("ray", "this program has joined Ray, and has no GPU itself")
    if federation.method_traits.own_server and not has_joined_ray():  # clients must not share the server's process
        return Backend("ray" if on_gpu else "processes")

    # Otherwise workers need several blocks to share, and a Ray that has been joined or several cores or GPUs.
    if blocks_a_round(federation) < 2:
        return Backend("serial", "a round is one block, which one worker would train alone")
    if (gpu := chosen_gpu(federation.experiment.training.device)) is not None:
        return Backend("serial", f"the run is to use GPU {gpu} alone")
    if has_joined_ray():
        return Backend("ray", "this program has joined Ray")
    if (gpus() if on_gpu else cores()) < 2:
        return Backend("serial", f"there is one {'GPU' if on_gpu else 'CPU core'}")
    if on_gpu:
        return Backend("ray", f"each of {gpus()} GPUs has a worker")

    few = blocks_a_round(federation)
    idle = f"{few} of {cores()} CPU cores can train, one for each block of clients" if few < cores() else ""
    return Backend("processes", idle, sparing=True)


def confining_task(experiment: Experiment) -> TaskResources | None:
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


def has_joined_ray() -> bool:
    return "ray" in sys.modules and bool(sys.modules["ray"].is_initialized())


def uses_cluster(experiment: Experiment) -> bool:
    """Return whether the run may train on a Ray that it does not start: one that is named, or that was joined."""
    runtime = experiment.runtime
    if runtime.backend not in ("auto", "ray") or runtime.sites is not None or confining_task(experiment):
        return False
    if has_joined_ray():
        from fedgen.server.pools.on_ray.ray_cluster import is_own_ray

        return not is_own_ray()
    return (runtime.address or os.environ.get("RAY_ADDRESS") or "local") != "local"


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
