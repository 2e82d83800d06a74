"""Determines how many runs of a study fit on a cluster at once."""

from __future__ import annotations

from contextlib import suppress
from math import ceil

from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.gpu_trial import custom_model_keys
from fedgen.federation.probing import ProbeResult
from fedgen.federation.resolve import resolve_device
from fedgen.machine.linux import available_bytes
from fedgen.server.memory_plan.cluster_plan import needs_of
from fedgen.server.memory_plan.round_memory import kept_rows
from fedgen.server.pools.pool import Node
from fedgen.server.pools.ray_cluster import connect
from fedgen.server.pools.ray_workers import WorkerPlaces, disconnect
from fedgen.server.run.loops import loop_of
from fedgen.settings.experiment import Experiment

PROCESS_BYTES = 250_000_000
"""The private memory of a run's process on the head, without its data and state."""

STATE_COPIES = 4
"""The copies of its state that a coordinator may hold: the old and the new one, an aggregate and a checkpoint."""

USABLE = 0.8
"""The fraction of the free memory that the runs may fill."""


def count_fitting_runs(experiment: Experiment) -> int:
    """Return the number of runs for which there are workers, and memory on the head and the nodes; at least 1.

    A run's process calls this, and keeps the connection and the data for its first run.
    """
    with suppress(FedgenError):  # each run reports it
        connection = connect(experiment.runtime.address, 1)
        try:
            ray = connection.ray
            experiment = resolve_device(experiment, int(ray.cluster_resources().get("GPU", 0)))
            workers = WorkerPlaces.of(ray, experiment).places(0)
            nodes = [Node.of(entry, 1) for entry in ray.nodes() if entry["Alive"] and entry["Resources"].get("CPU")]
        finally:
            disconnect(connection)
        runtime = experiment.runtime
        if runtime.workers == "auto" and runtime.is_collective:  # its updates may need the memory of all GPUs
            return 1
        by_workers = workers // (1 if runtime.workers == "auto" else runtime.workers)
        if by_workers > 1:
            return max(1, min(by_workers, _count_by_memory(experiment, nodes)))
    return 1


def _count_by_memory(experiment: Experiment, nodes: list[Node]) -> int:
    cluster_bytes = sum(node.memory_bytes + node.store_bytes for node in nodes)
    on_head, on_nodes = _bytes_of_run(experiment, nodes[0])
    free_bytes = available_bytes() or cluster_bytes
    return int(USABLE * min(free_bytes / on_head, cluster_bytes / on_nodes))


def _bytes_of_run(experiment: Experiment, node: Node) -> tuple[int, int]:
    """Estimate the memory of a run's coordinator, and of its share of the cluster if it has one worker."""
    probe = ProbeResult.without_trial("") if custom_model_keys(experiment) else None
    federation = Federation(experiment, probe=probe, on_host=True)
    if federation.declared.traits.own_server:  # whose data and model are unknown
        return PROCESS_BYTES, PROCESS_BYTES
    state = loop_of(experiment).initial_handles(federation)
    layout = federation.method.layout
    client_bytes = ceil(kept_rows(federation) * experiment.data.clients * layout.size * layout.dtype.itemsize)
    state_bytes = sum(value.nbytes for value in state.values())
    on_head = PROCESS_BYTES + federation.data.dataset_bytes + STATE_COPIES * state_bytes + client_bytes
    needs = needs_of(federation, state, -federation.method.setup_rounds, [node])
    return on_head, max(1, needs.per_worker + needs.per_node + needs.spread)
