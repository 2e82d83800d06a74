"""Determines how many runs of a study fit on a cluster at once, and asks an autoscaler for room for more.

Each run has a coordinating process on the *head*, the machine that runs the study, and workers on the cluster's nodes.
The number of concurrent runs is limited by the head's memory, the nodes' memory, and their CPUs or GPUs.
"""

from dataclasses import dataclass, replace
from math import ceil
from types import ModuleType
from typing import Any

from fedgen.federation import Federation
from fedgen.federation.defaults.resolve_auto import resolve_device
from fedgen.machine.linux import available_bytes
from fedgen.server.memory_plan.cluster_plan import needs_of
from fedgen.server.memory_plan.object_copies import ObjectCopies
from fedgen.server.memory_plan.round_memory import kept_rows
from fedgen.server.pools.on_ray.ray_cluster import connect
from fedgen.server.pools.on_ray.ray_workers import WorkerPlaces, disconnect, workers_per_gpu
from fedgen.server.pools.pool import Node
from fedgen.server.run.coordinator import preparing_on_worker, untried_federation
from fedgen.server.run.loop_choice import loop_of
from fedgen.settings.experiment import Experiment

PROCESS_BYTES = 250_000_000
"""The private memory of a run's process on the head, without its data and state."""

STATE_COPIES = 4
"""The copies of its state that a coordinator may hold: the old and the new one, an aggregate and a checkpoint."""

USABLE_MEMORY_SHARE = 0.8
"""The fraction of the free memory that the runs may fill."""

MAX_REQUESTED_RUNS = 16
"""The number of runs for which room is requested at a time, as every poll asks Ray about each of them."""


@dataclass(frozen=True)
class RunSize:
    """What one run takes of the cluster at `address`.

    Attributes:
        workers: The number of its workers.
        cpus: The CPUs of each worker.
        workers_per_gpu: How many workers share a GPU; 0 if they train on CPUs.
        bytes_on_nodes: Its memory on all nodes together.
        max_runs_on_head: The number of runs for which the head has memory.
    """

    address: str | None
    workers: int
    cpus: int
    workers_per_gpu: int
    bytes_on_nodes: int
    max_runs_on_head: int

    @property
    def bundle(self) -> dict[str, float]:
        """The resources of one worker."""
        return {"CPU": self.cpus, "GPU": 1 / self.workers_per_gpu} if self.workers_per_gpu else {"CPU": self.cpus}


def measure_run(experiment: Experiment) -> RunSize | None:
    """Return the size of a run, or None if the runs must take turns.

    A run's process calls this, and keeps the connection and the data for its first run.
    """
    runtime = experiment.runtime
    if runtime.workers == "auto" and runtime.is_collective:  # its updates may need the memory of all GPUs
        return None
    connection = connect(runtime.address, workers=1)
    try:
        experiment = resolve_device(experiment, int(connection.ray.cluster_resources().get("GPU", 0)))
        # An autoscaling cluster may have no worker node yet. Any other node then stands for them.
        nodes = _worker_nodes(connection.ray) or [Node.of(connection.ray.nodes()[0], workers=1)]
    finally:
        disconnect(connection)
    workers = 1 if runtime.workers == "auto" else runtime.workers
    head_bytes, bytes_on_nodes = _bytes_of_run(experiment, _spread_workers(workers, nodes))
    free_bytes = available_bytes() or nodes[0].memory_bytes
    return RunSize(
        address=runtime.address,
        workers=workers,
        cpus=experiment.training.threads,
        workers_per_gpu=workers_per_gpu(experiment),
        bytes_on_nodes=bytes_on_nodes,
        max_runs_on_head=max(1, int(USABLE_MEMORY_SHARE * free_bytes / head_bytes)),
    )


@dataclass(frozen=True)
class Capacity:
    """The room that a cluster has for the runs of a study.

    Attributes:
        fitting: The number of runs that fit on it now; at least 1.
        requested: The number of further runs for which the autoscaler has been asked for room.
    """

    fitting: int
    requested: int


_PLACEMENT_GROUPS: list[Any] = []
"""The pending placement groups of this process, one for each requested run."""


def follow_cluster(size: RunSize, unfinished: int) -> Capacity:
    """Count the runs for which the nodes have workers and memory now, and ask for room for the other unfinished ones.

    Autoscalers add nodes for pending placement groups. Unlike `request_resources`, these end with this process.
    """
    connection = connect(size.address, workers=1)
    try:
        ray = connection.ray
        # `workers` is only the answer for workers that need no CPU.
        fitting_workers = WorkerPlaces(ray, size.cpus, size.workers_per_gpu).places(workers=0)
        # Until the runs' workers have started, the groups would take their resources.
        are_workers_starting = fitting_workers - _count_taken_places(ray, size) >= size.workers
        limit_by_workers = max(1, fitting_workers // size.workers)
        cluster_bytes = sum(node.memory_bytes + node.store_bytes for node in _worker_nodes(ray))
        limit_by_memory = max(1, int(USABLE_MEMORY_SHARE * cluster_bytes / size.bytes_on_nodes))
        wanted = min(unfinished, size.max_runs_on_head)
        is_short_of_memory = limit_by_memory < limit_by_workers  # then some workers are idle already
        requested = 0 if is_short_of_memory or are_workers_starting else max(0, wanted - limit_by_workers)
        _request_room(ray, size, min(requested, MAX_REQUESTED_RUNS))
        return Capacity(fitting=min(wanted, limit_by_workers, limit_by_memory), requested=len(_PLACEMENT_GROUPS))
    finally:
        disconnect(connection)


def _count_taken_places(ray: ModuleType, size: RunSize) -> float:
    """Return the number of workers whose resources are in use."""
    total, free = ray.cluster_resources(), ray.available_resources()
    return float(max((total.get(name, 0) - free.get(name, 0)) / amount for name, amount in size.bundle.items()))


def _request_room(ray: ModuleType, size: RunSize, runs: int) -> None:
    """Keep one placement group pending for each of so many runs. The groups only signal demand, and are never used."""
    granted = [group for group in _PLACEMENT_GROUPS if ray.util.placement_group_table(group).get("state") == "CREATED"]
    # A granted group blocks the resources that it was meant to attract, and must be removed. Pending groups would
    # take these resources at once, so all are removed until the next call.
    count = 0 if granted else runs
    while len(_PLACEMENT_GROUPS) > count:
        ray.util.remove_placement_group(_PLACEMENT_GROUPS.pop())
    while len(_PLACEMENT_GROUPS) < count:
        _PLACEMENT_GROUPS.append(ray.util.placement_group([size.bundle] * size.workers))


def _worker_nodes(ray: ModuleType) -> list[Node]:
    return [Node.of(entry, workers=1) for entry in ray.nodes() if entry["Alive"] and entry["Resources"].get("CPU")]


def _spread_workers(workers: int, nodes: list[Node]) -> list[Node]:
    """Return the nodes of a run whose workers are spread evenly, which takes the most memory."""
    per_node, remainder = divmod(workers, len(nodes))
    counts = [per_node + 1] * remainder + [per_node] * (len(nodes) - remainder)
    return [replace(node, workers=count) for node, count in zip(nodes, counts, strict=True) if count]


def _bytes_of_run(experiment: Experiment, nodes: list[Node]) -> tuple[int, int]:
    """Estimate the memory of a run's coordinator, and what the run takes on these nodes together."""
    workers = sum(node.workers for node in nodes)
    with preparing_on_worker(experiment):  # the runs then find any embeddings in the cache
        federation = untried_federation(experiment)
    if federation.method_traits.own_server:  # a Flower app, whose data and model are unknown
        return PROCESS_BYTES, workers * PROCESS_BYTES
    state = loop_of(experiment).initial_handles(federation)  # the coordinator's tensors by name
    state_bytes = sum(tensor.nbytes for tensor in state.values())
    client_bytes = _client_bytes(federation, experiment.data.clients)
    on_head = PROCESS_BYTES + federation.data.dataset_bytes + STATE_COPIES * state_bytes + client_bytes
    on_head += ObjectCopies.of(federation).on_head

    first_round = -federation.method.setup_rounds  # setup rounds have negative numbers
    needs = needs_of(federation, state, first_round, nodes)
    # What every node holds, and what is divided among them.
    in_object_store = len(nodes) * needs.per_node + needs.spread
    return on_head, max(1, workers * needs.per_worker + in_object_store)


def _client_bytes(federation: Federation, clients: int) -> int:
    """Return the size of the state that all clients keep between rounds."""
    layout = federation.method.layout
    models_per_client = kept_rows(federation)
    return ceil(models_per_client * clients * layout.size * layout.dtype.itemsize)
