"""The places, setup, progress and reuse of Ray workers, and short forms of Ray's error messages."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from time import process_time
from types import ModuleType
from typing import Any

import numpy as np

from fedgen.basics.leaves import RemoteRef
from fedgen.clients.client_failures import train_survivors
from fedgen.clients.worker import WorkerSetup
from fedgen.federation import Federation
from fedgen.machine.device import OutOfMemory, gpu_bytes, gpu_errors, gpu_marker, gpus, peak_gpu_bytes
from fedgen.server.formatting import format_count
from fedgen.server.pools.on_ray.ray_broadcast import Ref
from fedgen.server.pools.on_ray.ray_cluster import RayConnection
from fedgen.server.pools.pool import SHARE, WorkLost, default_workers
from fedgen.server.pools.worker_output import Output
from fedgen.server.pools.worker_records import OTHER_DATA
from fedgen.settings.experiment import Experiment


@dataclass(frozen=True)
class TaskResult:
    """A task's result, its time without fetching inputs, the bytes of its inputs and outputs, and notes about its GPU.

    `refs` lists the empty `RemoteRef` records inside the result, which the coordinator fills with handles. `output` is
    what the worker has printed and warned.
    """

    result: Any
    seconds: float
    size_bytes: int = 0
    notes: Sequence[str] = ()
    refs: Sequence[RemoteRef[Any]] = ()
    output: Output = field(default_factory=list)


@dataclass
class CpuProgress:
    """CPU time that counts as progress. A process spins while it waits for its GPU, even for one that hangs."""

    counted_s: float = 0.0
    seen_s: float = 0.0
    gpu_done: Callable[[], bool] = lambda: True

    def worked_s(self) -> float:
        """CPU seconds so far, without the periods at whose end the GPU had not finished the work from before them."""
        now = process_time()
        if self.gpu_done():
            self.counted_s += now - self.seen_s
            self.gpu_done = gpu_marker()
        self.seen_s = now
        return self.counted_s


def in_short(error: Exception) -> str:
    """Shorten an error of Ray to its first line, or to the last line of its traceback."""
    without_colours = re.sub(r"\x1b\[[0-9;]*m", "", str(error))
    lines = [line.strip() for line in without_colours.splitlines() if line.strip()]
    if isinstance(cause := getattr(error, "cause", None), Exception):  # a task has raised it
        return in_short(cause)
    if "creation task" in str(error):  # "... ray::RayWorker.__init__() (pid=1, ip=10.0.0.5, ...)", then a traceback
        node = re.search(r"ip=([^,)\s]+)", lines[0])
        return f"{lines[-1]} on node {node[1]}" if node else lines[-1]
    return f"{type(error).__name__}: {lines[0].rstrip('.')}" if lines else type(error).__name__


def failed_node(ray: ModuleType, error: Exception) -> str:
    """Return the id of the node on which an actor could not be created, if the error tells."""
    address = re.search(r"ip=([^,)\s]+)", str(error))
    found = [node for node in ray.nodes() if address and node["Alive"] and node["NodeManagerAddress"] == address[1]]
    return str(found[0]["NodeID"]) if len(found) == 1 else ""


def has_process(ray: ModuleType, actor: Ref) -> bool:
    """Return whether Ray has given a starting actor its resources and a process. The Ray client cannot tell."""
    if ray.util.client.ray.is_connected():
        return False
    return bool(ray._private.state.actors(actor._actor_id.hex()).get("Pid"))


def address_of(ray: ModuleType, node: str) -> str:
    return next(str(each["NodeManagerAddress"]) for each in ray.nodes() if each["NodeID"] == node)


def cause_of(error: Any, by_ray: type[Exception]) -> Exception:
    """Return a task's exception. An exception of Ray's own means that an input was lost."""
    cause: Exception = error.cause
    while isinstance(cause, by_ray) and isinstance(inner := getattr(cause, "cause", None), Exception):
        cause = inner  # of the task that was to compute an input
    return lost(cause) if isinstance(cause, by_ray) else cause


def lost(error: Exception) -> WorkLost:
    return WorkLost(f"a result of a worker was lost with its machine ({type(error).__name__})")


SLOW_START = "they are slow to start, or hang"


def workers_per_gpu(experiment: Experiment) -> int:
    """Return the number of workers that share a GPU at first, or 0 on CPUs."""
    wanted = experiment.runtime.workers_per_gpu
    if not experiment.training.on_gpu:
        return 0
    return 1 if wanted == "auto" else wanted


@dataclass(frozen=True)
class WorkerPlaces:
    """The resources that a worker takes, and the nodes that can provide them.

    `cpus` is 0 in a Ray that was started for the run, which has room for all workers. `per_gpu` workers share a GPU, or
    0 on CPUs. The nodes with the ids `avoided` are not used.
    """

    ray: ModuleType
    cpus: int
    per_gpu: int = 0
    avoided: frozenset[str] = frozenset()

    @classmethod
    def of(cls, ray: ModuleType, experiment: Experiment, is_own_ray: bool = False) -> WorkerPlaces:
        """Return the places of an experiment's workers, before readers or a trial change them."""
        return cls(ray, 0 if is_own_ray else experiment.training.threads, workers_per_gpu(experiment))

    @property
    def taken(self) -> Mapping[str, float]:
        """The resources that Ray reserves for a worker."""
        return {"num_cpus": self.cpus, **({"num_gpus": 1 / self.per_gpu} if self.per_gpu else {})}

    @property
    def options(self) -> Mapping[str, object]:
        """The options of a new actor, which keep it off the avoided nodes."""
        selector = {"ray.io/node-id": f"!in({','.join(sorted(self.avoided))})"}
        return {**self.taken, **({"label_selector": selector} if self.avoided else {})}

    def _resources(self) -> list[tuple[int, int]]:
        """The CPUs and GPUs of each usable node."""
        nodes = [node["Resources"] for node in self.ray.nodes() if node["Alive"] and node["NodeID"] not in self.avoided]
        return [(int(has.get("CPU", 0)), int(has.get("GPU", 0))) for has in nodes]

    def places(self, workers: int) -> int:
        """Return the number of workers that fit on the usable nodes, or `workers` if nothing limits it."""
        if not self.cpus:
            return sum(cards for _, cards in self._resources()) * self.per_gpu if self.per_gpu else workers
        return sum(
            min(cpus // self.cpus, cards * self.per_gpu if self.per_gpu else cpus) for cpus, cards in self._resources()
        )

    def with_readers(self, readers: int, workers: int | None) -> WorkerPlaces:
        """Also reserve a core for each reader, as far as every node has them for its share of the workers."""
        usable = ((cpus, cards) for cpus, cards in self._resources() if cpus >= self.cpus)
        nodes = [(cpus, cards) for cpus, cards in usable if cards or not self.per_gpu]
        if not self.cpus or not nodes:
            return self
        each = -(-(workers or 1) // len(nodes))
        most = min(cpus // (cards * self.per_gpu or each) for cpus, cards in nodes)
        return replace(self, cpus=max(self.cpus, min(self.cpus + readers, most)))

    def cores_of_worker(self, node: str, workers: int) -> int:
        """Return the CPU cores that each worker on a node can use, if the run has so many workers in all."""
        if not self.cpus:
            return default_workers() // workers
        has: Mapping[str, float] = next((each["Resources"] for each in self.ray.nodes() if each["NodeID"] == node), {})
        cpus, cards = int(has.get("CPU", 0)), int(has.get("GPU", 0))
        return cpus // max(1, cards * self.per_gpu or min(workers * SHARE.runs, cpus // self.cpus))

    def most_per_gpu(self) -> int:
        """Workers on each GPU for which there are CPUs."""
        if not self.cpus:
            return max(1, default_workers() // max(1, gpus()))
        return max([1, *(cpus // self.cpus // cards for cpus, cards in self._resources() if cards)])

    def are_taken(self) -> bool:
        """Return whether usable nodes have the resources of a worker, but none of those nodes has them free."""
        if not self.cpus or not self.places(0):
            return False
        wanted = {"CPU": self.cpus, "GPU": 1 / self.per_gpu if self.per_gpu else 0}
        if self.ray.util.client.ray.is_connected():  # the Ray client knows only the sum
            free = {"": self.ray.available_resources()}
        else:
            free = self.ray._private.state.available_resources_per_node()
        usable = (has for node, has in free.items() if node not in self.avoided)
        return not any(all(has.get(name, 0) >= amount for name, amount in wanted.items()) for has in usable)

    def shortage(self) -> str:
        """Explain why workers may be missing."""
        if not self.cpus and not self.per_gpu:
            return SLOW_START
        return f"{self.describe_resources()}; others join as they start"

    def describe_resources(self) -> str:
        """Say what the cluster has, what is free, and what a worker takes."""
        wanted = [("CPU", format_count(self.cpus, "CPU"))] if self.cpus else []
        if self.per_gpu:
            wanted += [("GPU", "a GPU" if self.per_gpu == 1 else f"1/{self.per_gpu} of a GPU")]
        has = self.ray.cluster_resources()
        free = self.ray.available_resources()
        phrases = [
            f"{format_count(int(has.get(name, 0)), name)}, {free.get(name, 0):g} of them free" for name, _ in wanted
        ]
        takes = " and ".join(share for _, share in wanted)
        unusable = f", but {format_count(len(self.avoided), 'node')} cannot be used" if self.avoided else ""
        return f"the cluster has {' and '.join(phrases)}{unusable}, and a worker takes {takes}"


class Machines:
    """Compares the workers' machines with the `clients.worker.introduction` of this one."""

    def __init__(self, introduction: Mapping[str, str], on_event: Callable[..., None]) -> None:
        self._here = dict(introduction)
        self._on_event = on_event
        self._differing: set[str] = set()

    def compare(self, there: Mapping[str, str], where: str) -> str:
        """Report a machine with other versions, where hashes may differ. Return why it is unusable, if it is."""
        if "GPU" in there:  # the coordinator uses none: workers are compared with the first of them
            self._here["GPU"] = self._here.get("GPU") or there["GPU"]
        differing = {key for key, value in self._here.items() if there[key] != value}
        if "data" in differing:
            return f"{where} {OTHER_DATA}"
        if differing - {"GPU"} == {"frozen weights"}:  # another processor may round random weights otherwise
            return (
                f"model.name has other frozen weights on {where} than on this machine; if your code loads them, put "
                "the same file on every node, or name it in runtime.send or model.weights"
            )
        if differing - self._differing:
            self._differing |= differing
            values = "; ".join(f"{key} {there[key]!r}, here {self._here[key]!r}" for key in sorted(differing))
            self._on_event("mixed_machines", f"{where} differs from this machine, so the hash may differ: {values}")
        return ""


def fitting_workers(federation: Federation, shared: None, item: None) -> int:
    """Measure how many workers fit into a GPU's memory, by training one block on a worker that has it alone."""
    method = federation.method
    try:
        with gpu_errors():
            broadcast = method.broadcast(method.initial_state(0), 0)
            block = federation.block(federation.cohort(0, everyone=True)[0], broadcast.start, {}, 0)
            worker_bytes = peak_gpu_bytes(lambda: train_survivors(federation, broadcast, block)) + CONTEXT_BYTES
    except OutOfMemory:
        return 1
    return max(1, int(0.9 * gpu_bytes() / worker_bytes))


CONTEXT_BYTES = 600_000_000
"""An estimate of what CUDA takes in a process besides its tensors."""


@dataclass
class IdleWorkers:
    """Idle workers with their Ray resources, and the connection that keeps Ray running between runs."""

    idle: list[tuple[Mapping[str, float], Ref]] = field(default_factory=list)
    connections: list[RayConnection] = field(default_factory=list)

    def hold(self, connection: RayConnection) -> None:
        """Keep a connection that a run would leave; one is enough."""
        self.connections.append(connection)
        for other in self.connections[:-1]:
            other.leave()
        del self.connections[:-1]

    def end(self) -> None:
        for connection in self.connections:
            end_idle_workers(connection.ray)
            connection.leave()
        self.connections.clear()


_kept: IdleWorkers | None = None


@contextmanager
def workers_kept() -> Iterator[None]:
    """Keep the workers of each run for the next one, inside a `with` block."""
    global _kept
    before = _kept
    _kept = IdleWorkers()
    try:
        yield
    finally:
        _kept.end()
        _kept = before


def take_idle_worker(taken: Mapping[str, float]) -> Ref | None:
    """Take an idle worker with these resources, if there is one."""
    for place, (reserved, actor) in enumerate(_kept.idle if _kept else ()):
        if reserved == taken:
            assert _kept
            del _kept.idle[place]
            return actor
    return None


def end_idle_workers(ray: ModuleType, but: Mapping[str, float] | None = None) -> None:
    """End the workers that wait for a run, so that others get their CPUs, except those with the resources `but`."""
    if _kept and ray.is_initialized():
        for reserved, actor in _kept.idle:
            if reserved != but:
                ray.kill(actor)
        _kept.idle = [(reserved, actor) for reserved, actor in _kept.idle if reserved == but]


def keep_worker(taken: Mapping[str, float], actor: Ref) -> bool:
    """Keep a worker for the next run, and return whether that is possible."""
    if _kept is not None:
        _kept.idle.append((taken, actor))
    return _kept is not None


def disconnect(connection: RayConnection) -> None:
    """Leave Ray, or keep the connection for the next run."""
    if _kept is None:
        connection.leave()
    else:
        _kept.hold(connection)


def put_objects(ray: Any, setup: WorkerSetup) -> tuple[WorkerSetup, Ref]:
    """Move the pickled objects, which may have the size of a model, from a setup to the object store.

    Return the setup without them, and their handle. They travel as arrays, because Ray copies bytes twice to pack them.
    """
    arrays = {reference: np.frombuffer(pickled, np.uint8) for reference, pickled in setup.project.objects.items()}
    return replace(setup, project=replace(setup.project, objects={})), ray.put(arrays)
