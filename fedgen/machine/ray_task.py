"""The resources of the Ray task, actor or Tune trial in which this process runs. Ray is not imported for them."""

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from math import ceil

INHERITED = "FEDGEN_TASK_RESOURCES"
"""The variable that gives a task's child processes its CPUs and GPUs, such as "4,1"."""


@dataclass(frozen=True)
class TaskResources:
    """The CPUs, at least one, and the GPUs that Ray has reserved for a task."""

    cpus: int
    gpus: int


def task_resources(needs_gpu: bool = False) -> TaskResources | None:
    """Return the resources with which a run in this process trains, or None if it is not confined to a task's.

    A task only drives the cluster if it has reserved nothing, lacks the GPU that the run needs, or has further bundles
    for workers in its placement group.
    """
    resources = _reserved_resources()
    if resources is None or (needs_gpu and not resources.gpus):
        return None
    return resources


def _reserved_resources() -> TaskResources | None:
    if inherited := os.environ.get(INHERITED):
        return TaskResources(*map(int, inherited.split(",")))
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized() or ray._private.worker.global_worker.mode != ray.WORKER_MODE:
        return None
    assigned = ray.get_runtime_context().get_assigned_resources()
    cpus = assigned.get("CPU", 0)
    gpus = assigned.get("GPU", 0)
    if not cpus and not gpus:
        return None
    if ray._private.worker.global_worker.should_capture_child_tasks_in_placement_group:
        group = ray.util.get_current_placement_group()
        if group is not None and group.bundle_count > 1:
            return None
    return TaskResources(max(1, int(cpus)), ceil(gpus))


def inherited_address(needs_gpu: bool, environment: Mapping[str, str] = os.environ) -> str:
    """Return RAY_ADDRESS, or "" if the run trains with a task's resources: Ray sets that variable for every task."""
    return "" if task_resources(needs_gpu) else environment.get("RAY_ADDRESS", "")


@contextmanager
def passing_on_task_resources() -> Iterator[None]:
    """Confine the processes that start in the block to the resources of this task, if it is one."""
    resources = task_resources()
    if resources is None or INHERITED in os.environ:
        yield
        return
    os.environ[INHERITED] = f"{resources.cpus},{resources.gpus}"
    try:
        yield
    finally:
        del os.environ[INHERITED]
