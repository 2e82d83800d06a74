"""Estimates the memory per node and the traffic per link that a run needs on a cluster.

Blocks are added pairwise in a fixed order, so a node can only add complete groups of 2, 4, 8 and so on: with the first
eight blocks it sends one partial sum, and with the first seven it sends three.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil

from fedgen.basics.amounts import human_bytes
from fedgen.clients.reduction import Sum, reduction_of
from fedgen.clients.remote_tensors import Remote
from fedgen.contracts import Broadcast
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.rows import columns_of
from fedgen.server.formatting import format_count
from fedgen.server.memory_plan.object_copies import ObjectCopies
from fedgen.server.memory_plan.round_memory import WorkerMemory, foreign_neighbours, kept_rows
from fedgen.server.pools.placement import GROUPS_PER_WORKER, stripe_width
from fedgen.server.pools.pool import Node
from fedgen.settings.experiment import Experiment

LARGE_BYTES = 1 << 30
"""The memory need from which checking the cluster before the run is worth an extra connection."""

TRAINING_COPIES = 3
"""Rows that training one client takes at least: its weights, its gradient and its update."""


@dataclass(frozen=True)
class Needs:
    """The bytes that a round needs, without evaluation, checkpoints, activations and Python itself.

    `per_worker` is private memory. Every object store holds `per_node`, and its workers' share of `spread`. `node_link`
    is the busiest node's traffic in its busier direction, `coordinator_link` the sum of both directions.
    """

    per_worker: int
    per_node: int
    spread: int
    node_link: int
    coordinator_link: int

    def stored_on(self, node: Node, workers: int) -> int:
        """Return the bytes in a node's object store, given the total number of workers."""
        return self.per_node + ceil(self.spread * node.workers / workers)


def check_cluster(federation: Federation, state: Tensors) -> None:
    """Refuse a large new run if a node has too little memory, unless the cluster may still grow or is unreachable."""
    first = -federation.method.setup_rounds
    alone = needs_of(federation, state, first, [Node("", "", 1, 0, 0)])
    if alone.per_worker + alone.per_node + alone.spread < LARGE_BYTES:
        return
    if nodes := nodes_of_cluster(federation.experiment):
        check_needs(federation, state, first, nodes)


def nodes_of_cluster(experiment: Experiment) -> list[Node]:
    """Return the nodes on which the workers would run; none if the cluster is unreachable or has too few."""
    from fedgen.server.pools.on_ray.ray_cluster import connect

    try:
        connection = connect(experiment.runtime.address, 1)
    except FedgenError:
        return []  # the run says why
    try:
        entries = [entry for entry in connection.ray.nodes() if entry["Alive"]]
    finally:
        connection.leave()
    kind, taken = ("GPU", 1) if experiment.training.on_gpu else ("CPU", experiment.training.threads)
    places = [int(entry["Resources"].get(kind, 0)) // taken for entry in entries]
    wanted = sum(places) if experiment.runtime.workers == "auto" else experiment.runtime.workers
    if not 0 < wanted <= sum(places):
        return []
    workers = [max(1, count * wanted // sum(places)) if count else 0 for count in places]
    return [Node.of(entry, count) for entry, count in zip(entries, workers, strict=True) if count]


def check_needs(
    federation: Federation, state: Tensors, round: int, nodes: Sequence[Node], complete: bool = True
) -> str:
    """Describe the run's needs on these nodes. If they are `complete`, raise SettingError for too little memory."""
    workers = sum(node.workers for node in nodes)
    of_worker = WorkerMemory(federation, state, federation.method.broadcast(state, round), workers)
    needs = needs_from(of_worker, nodes, round)

    def total(node: Node) -> int:
        return node.workers * needs.per_worker + needs.stored_on(node, workers)

    # The node that needs the largest share of its memory decides whether the run fits.
    fullest = max(nodes, key=lambda node: total(node) / max(1, node.memory_bytes + node.store_bytes))
    stored = needs.stored_on(fullest, workers)
    is_collective = federation.experiment.runtime.is_collective
    memory = f"{human_bytes(total(fullest))} of memory"
    memory += "" if is_collective else f", {human_bytes(stored)} of it in Ray's object store"
    if complete and total(fullest) > (has := fullest.memory_bytes + fullest.store_bytes):
        raise SettingError(
            f"node {fullest.address} needs at least {memory}, and has {human_bytes(has)}; add nodes, lower "
            "runtime.workers, data.clients or federation.cohort, or choose a smaller model"
        )

    running = format_count(len(nodes), "node") + ("" if complete else " so far")
    if federation.experiment.training.on_gpu:
        memory += f", and a GPU about {human_bytes(of_worker.device().total())} besides activations and frozen weights"
    if is_collective:
        return f"on {running}, a node needs at least {memory}"

    # Only the transport through the object store has an estimate of its traffic, and can spill to the disk.
    plan = (
        f"on {running}, a node needs at least {memory}; a round sends up to "
        f"{human_bytes(needs.node_link)} over a node's link and {human_bytes(needs.coordinator_link)} over the "
        "coordinator's"
    )
    if stored > fullest.store_bytes:
        plan += (
            f"; the object store of node {fullest.address} has {human_bytes(fullest.store_bytes)}, so that Ray will "
            "write to its disk: start it with a larger --object-store-memory"
        )
    return plan


def needs_of(federation: Federation, state: Tensors, round: int, nodes: Sequence[Node]) -> Needs:
    """The needs of the next round of training, or of the next setup exchange."""
    workers = sum(node.workers for node in nodes)
    return needs_from(WorkerMemory(federation, state, federation.method.broadcast(state, round), workers), nodes, round)


def needs_from(memory: WorkerMemory, nodes: Sequence[Node], round: int = 0) -> Needs:
    """The needs of the round that `memory` describes. Those of the collective transport omit its traffic."""
    federation = memory.federation
    if federation.experiment.runtime.is_collective:
        on_host = memory.host().total() + (federation.experiment.training.device == "cpu") * memory.device().total()
        needs = Needs(on_host, federation.data.dataset_bytes, 0, 0, 0)
    else:
        needs = _needs_with_store(federation, memory.state, memory.broadcast, round, nodes)
    copies = ObjectCopies.of(federation)
    return replace(needs, per_worker=needs.per_worker + copies.per_process, per_node=needs.per_node + copies.size)


def _needs_with_store(
    federation: Federation, state: Tensors, broadcast: Broadcast, round: int, nodes: Sequence[Node]
) -> Needs:
    experiment = federation.experiment
    layout = federation.method.layout
    model = layout.size * layout.dtype.itemsize
    block = int(experiment.training.block)
    on_host = experiment.training.device == "cpu"
    training = on_host * (model + TRAINING_COPIES * block * model)
    data = federation.data.dataset_bytes
    client_state = ceil(kept_rows(federation) * model)
    clients = experiment.data.clients
    row = broadcast.reply_layout.size * broadcast.reply_layout.dtype.itemsize
    away = 1 - 1 / len(nodes)  # the part of a node's rows or sums that other nodes reduce
    share = max(node.workers for node in nodes) / sum(node.workers for node in nodes)
    workers = [node.id for node in nodes for _ in range(node.workers)]
    stripes = len(columns_of(broadcast.reply_layout.size, stripe_width(broadcast.reply_layout.size, 1, workers)))
    striped = max(share, 1 / stripes)  # the part of all columns that the busiest node reduces
    attackers = int(federation.byzantine.sum()) if federation.attack.omniscient and experiment.compresses else 0
    if federation.method_traits.replicated and round >= 0:
        peers = 2 * clients * model if federation.run_info.gossip else 0
        return Needs(on_host * 2 * model, data, peers, clients * row, (1 + len(nodes)) * clients * row)
    if experiment.federation.mode == "gossip" and broadcast.reduce == "aggregate":
        sent = federation.sent_layout(broadcast.reply_layout).size * layout.dtype.itemsize
        tables = sum(value.nbytes for name, value in state.items() if name not in federation.common_state)
        received = foreign_neighbours(federation, workers) * sent
        spread = 2 * (tables + clients * client_state) + clients * sent
        # An omniscient attack cuts the models into stripes and joins them again.
        attacked = federation.attack.omniscient and not federation.attacks_inboxes(broadcast.phase)
        moved = ceil(attacked * (2 * away * striped * clients + attackers) * sent)
        return Needs(training, data + received + moved, spread, received + moved, 0)
    cohort = clients if broadcast.everyone else experiment.cohort_size
    down = _broadcast_bytes(broadcast, model)
    states = (min(clients, cohort * max(1, experiment.federation.rounds)) + cohort) * client_state
    # With a buffer, workers keep the versions on which clients still train, and a row may move before it is admitted.
    versions = ceil(experiment.concurrency / cohort) if experiment.federation.buffer else 0
    training += versions * down
    waiting = experiment.concurrency * (row + client_state) if versions else 0
    stored = data + (1 + versions) * down
    down = 0 if federation.method_traits.local else down  # the initial model is sent only once
    arriving = down + bool(versions) * away * share * cohort * row
    # Without a server optimiser the nodes make the next model from the aggregate, and the coordinator sends less.
    if isinstance(reduction := reduction_of(federation, broadcast), Sum):
        total = reduction.leaf_bytes(broadcast.reply_layout.size)
        groups = min(ceil(cohort / block), GROUPS_PER_WORKER * sum(node.workers for node in nodes))
        link = ceil(arriving + away * total * max(1, len(nodes) / stripes))
        honest = total // 2 if reduction.with_honest else 0
        return Needs(training, stored + 2 * total, states + waiting + groups * total, link, down + row + honest)
    # With compression, the honest and the crafted row of an attacker are joined on one node, and one is cut again.
    busiest = (striped * (cohort + attackers) + 2 * ceil(share * attackers)) * row
    up = row if broadcast.reduce in ("aggregate", "sum") else cohort * row
    if broadcast.reduce == "aggregate":
        gathered = federation.rule.gathered_columns(columns_of(broadcast.reply_layout.size, federation.slice_width))
        up += cohort * gathered * broadcast.reply_layout.dtype.itemsize
    down_again = row * bool(experiment.byzantine.clients)  # the aggregate, which is compared with the honest mean
    spread = states + waiting + ceil((1 + away) * cohort * row)
    return Needs(training, stored, spread, ceil(arriving + away * busiest), down + down_again + up)


def _broadcast_bytes(broadcast: Broadcast, model: int) -> int:
    """Return the bytes that every node receives in a round."""
    changing = (value for name, value in broadcast.tensors.items() if name not in broadcast.static_tensors)
    return model + sum(value.nbytes for value in changing if not isinstance(value, Remote))
