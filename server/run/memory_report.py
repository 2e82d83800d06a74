"""Describes a run's memory for the user: the plan that `--check` prints, and advice when memory has run out."""

from collections import Counter, defaultdict
from collections.abc import Sequence

from fedgen.basics.amounts import human_bytes
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.federation import Federation
from fedgen.federation.notes.activation_memory import PassMemory, pass_memory
from fedgen.federation.notes.step_memory import memory_plan
from fedgen.machine.device import OutOfMemory, gpus
from fedgen.machine.ray_task import inherited_address
from fedgen.models.weights_on_demand import SavedModel
from fedgen.server.formatting import format_count
from fedgen.server.memory_plan.cluster_plan import needs_from, nodes_of_cluster
from fedgen.server.memory_plan.object_copies import ObjectCopies
from fedgen.server.memory_plan.round_memory import Parts, Use, WorkerMemory, assumed_broadcast, kept_rows
from fedgen.server.pools.pool import Node, default_workers
from fedgen.server.pools.system_limits import exhausted_memory, limit_reached
from fedgen.server.rounds.loop import Loop
from fedgen.server.run.deployment import Deployment
from fedgen.server.run.loop_choice import loop_of
from fedgen.server.run.resuming.allowed_changes import ADJUSTABLE, why_fixed

SMALLER_MODEL = "choose a smaller model in a new run"

SMALL_SHARE = 0.1
"""The advice omits uses that take less than this share of the peak, or of what the GPU was asked for."""

WORKSPACE_BYTES = 70_000_000
"""The workspaces that torch allocates for cuBLAS in the forward and in the backward pass, whatever the model."""


def worker_memory(federation: Federation, loop: Loop, workers: int, passes: PassMemory | None = None) -> WorkerMemory:
    """Estimate a round of training. For a large pretrained model, that assumes a method which exchanges only models."""
    model = federation.learner.model
    if isinstance(model, SavedModel) and model.weightless and not federation.method_traits.replicated:
        return WorkerMemory(federation, {}, assumed_broadcast(federation), workers, passes)
    state = loop.initial_handles(federation)
    return WorkerMemory(federation, state, federation.method.broadcast(state, 0), workers, passes)


def plan_lines(federation: Federation, deployment: Deployment) -> list[str]:
    """Return the plans of a pretrained model, of a GPU, and of the host of Ray workers, as far as the run has these."""
    if federation.method_traits.own_server:  # whose model is unknown
        return []
    on_gpu = federation.experiment.training.on_gpu
    on_ray = deployment.backend(federation).name == "ray"
    pretrained = memory_plan(federation)
    lines = [] if pretrained is None else pretrained.lines()
    if federation.experiment.cross_silo or not (on_gpu or on_ray):
        return lines

    nodes = _planned_nodes(federation) if on_ray else []
    workers = sum(node.workers for node in nodes)
    passes = pass_memory(federation, pretrained)
    memory = worker_memory(federation, deployment.loop(federation.experiment), workers, passes)
    remark = "estimated" if passes else "estimated, without activations"

    if on_gpu:
        whose = f"the busiest of {format_count(workers, 'worker')}" if on_ray else "the run"
        lines += _table(f"Memory plan for the GPU of {whose} ({remark})", _by_name(memory.device()), "peak")
        lines.append(f"  plus up to {human_bytes(WORKSPACE_BYTES)} for the workspaces of cuBLAS")
        state_bytes = _client_state_bytes(federation)
        if state_bytes and not on_ray:
            lines.append(f"  plus {human_bytes(state_bytes)} for the state of all clients, if twice that is left")
    if on_ray:
        lines += _host_plan_lines(federation, memory, nodes, workers)
    return lines


def planned_gpu_bytes(federation: Federation) -> int | None:
    """Return all that the plan lists for the GPU of a run in one process, or None if a part of it is unknown."""
    passes = None if federation.method_traits.own_server else pass_memory(federation, memory_plan(federation))
    if passes is None:
        return None
    memory = worker_memory(federation, loop_of(federation.experiment), 0, passes)
    return memory.device().total() + WORKSPACE_BYTES + _client_state_bytes(federation)


def _client_state_bytes(federation: Federation) -> int:
    """Each client keeps `kept_rows` times the model, at 4 bytes per number."""
    return int(kept_rows(federation) * 4 * federation.learner.model.layout.size * len(federation.counts))


def _host_plan_lines(federation: Federation, memory: WorkerMemory, nodes: Sequence[Node], workers: int) -> list[str]:
    """Return the plan for the host memory of the node that has the most of the `workers`."""
    fullest = max(nodes, key=lambda node: node.workers)
    needs = needs_from(memory, nodes)
    is_collective = federation.experiment.runtime.is_collective
    stored = "data set" if is_collective else "object store"
    rows = {"workers": fullest.workers * needs.per_worker, stored: needs.stored_on(fullest, workers)}

    # With the collective transport, the one row of the workers is broken down by use.
    if is_collective:
        on_gpu = federation.experiment.training.on_gpu
        of_worker = memory.host() + (Counter() if on_gpu else memory.device())
        rows = {name: fullest.workers * size for name, size in _by_name(of_worker).items()} | {stored: rows[stored]}
        if object_bytes := ObjectCopies.of(federation).per_process:
            rows["copies of the model object"] = fullest.workers * object_bytes

    share = f"{fullest.workers} of {format_count(workers, 'worker')}"
    lines = _table(f"Memory plan for the host of a node with {share} (estimated)", rows, "total")
    if head_bytes := ObjectCopies.of(federation).on_head:
        lines.append(f"  plus up to {human_bytes(head_bytes)} on the head for the model object, while it is sent")
    return lines


def _planned_nodes(federation: Federation) -> Sequence[Node]:
    """Return the nodes of a cluster that can be reached, or else one node with all workers."""
    experiment = federation.experiment
    runtime = experiment.runtime
    address = runtime.address or inherited_address(experiment.training.on_gpu) or "local"
    if address != "local" and (nodes := nodes_of_cluster(experiment)):
        return nodes
    here = max(1, gpus()) if experiment.training.on_gpu else default_workers()
    return [Node("", "", here if runtime.workers == "auto" else runtime.workers, 0, 0)]


def _by_name(parts: Parts) -> dict[str, int]:
    return {use.value: parts[use] for use in Use if parts[use]}


def _table(title: str, rows: dict[str, int], total: str) -> list[str]:
    rows = {name: size for name, size in rows.items() if size} | {total: sum(rows.values())}
    return [title, *(f"  {name:<24}{human_bytes(size):>9}" for name, size in rows.items())]


def with_memory_advice(message: str, error: Exception, federation: Federation, loop: Loop, workers: int) -> str:
    """Return the message of the error that ends a run, with settings that would help if memory has run out.

    `workers` counts Ray workers, and is 0 for other backends.
    """
    place = exhausted_memory(message) or ("host" if "limit of memory" in limit_reached(error) else "")
    if not place or federation.method_traits.own_server or federation.experiment.cross_silo:
        return message

    # 1. Estimate the uses of the memory that has run out. Without a GPU, the device's part is on the host too.
    experiment = federation.experiment
    parts: Parts = Counter()
    memory = WorkerMemory(federation, {}, assumed_broadcast(federation), workers)
    with suppress_unless_bug():  # this builds a state, for which there may be no memory either
        memory = worker_memory(federation, loop, workers)
    if (place == "GPU") == (experiment.training.on_gpu):
        parts += memory.device()
    if place == "host" and workers:
        parts += memory.host()

    # 2. This estimate omits the activations and what the user's training function keeps, so they get their own advice.
    advice = []
    if experiment.training.batch_size > 1 and (place == "GPU" or not experiment.training.on_gpu):
        advice.append(f"{_lower('training.batch_size', federation)} for fewer activations")
    needed_bytes = max(parts.total(), error.needed_bytes if isinstance(error, OutOfMemory) else 0)
    if experiment.training.fit is not None and needed_bytes > 2 * parts.total():
        advice.append("look at what training.fit keeps on the GPU")

    # 3. Advise on the large uses, the largest first. Uses with the same remedies share a clause.
    uses_by_remedy = defaultdict(list)
    for use, size in parts.most_common():
        if size >= SMALL_SHARE * needed_bytes and (remedies := _remedies(use, federation, workers, place)):
            uses_by_remedy[" or ".join(remedies)].append(f"{use.value} ({human_bytes(size)})")
    advice += [f"for {' and '.join(uses)}, {remedy}" for remedy, uses in uses_by_remedy.items()]

    shortage = error.shortage if isinstance(error, OutOfMemory) else message
    return "; ".join([shortage, *(advice or [SMALLER_MODEL])])


def _lower(key: str, federation: Federation) -> str:
    """Advise a lower value, and say so if `resume` would refuse it."""
    is_fixed = key not in ADJUSTABLE or why_fixed(key, federation.experiment)
    return f"lower {key}{' in a new run' if is_fixed else ''}"


def _remedies(use: Use, federation: Federation, workers: int, place: str) -> list[str]:
    """Return the changes that make this use smaller in this experiment."""
    experiment = federation.experiment
    is_collective, is_gossip = experiment.runtime.is_collective, federation.run_info.gossip
    fewer = _lower("data.clients" if is_gossip else "federation.cohort", federation)
    fewer_with_state = _lower("data.clients", federation) if workers else fewer
    more_workers = ["raise runtime.workers" if place == "GPU" else "add nodes"] if is_collective else []
    other_transport = ['set runtime.transport = "object_store"'] if is_collective else []
    on_ray = ['set runtime.backend = "ray"'] if place == "GPU" and not workers else []
    off_gpu = other_transport + on_ray if place == "GPU" else []
    smaller_block = ["lower training.block"] if int(experiment.training.block) > 1 else []
    return {
        Use.WEIGHTS: [SMALLER_MODEL, *off_gpu],
        Use.GENERATED: smaller_block,
        Use.BLOCK: smaller_block,
        Use.NOISE: smaller_block,
        Use.SUMS: [*more_workers, fewer, *off_gpu],
        Use.UPDATES: [*more_workers, fewer, *off_gpu],
        Use.GATHERED: [fewer, *off_gpu],
        Use.PEERS: [*more_workers, fewer, *off_gpu],
        Use.SLICE: [] if federation.method_traits.replicated else ["lower aggregation.slice"],
        Use.CLIENT_STATE: [
            *more_workers,
            fewer_with_state,
            *other_transport,
            *on_ray,
        ],
        Use.TRANSIT: [*more_workers, fewer, *off_gpu],
    }.get(use, [])
