"""The first half of a gossip round, synchronous or asynchronous: peers train, and send their models.

A message is a peer's model. For a rule with `sends_change`, the peer's last local update follows it in the same row.
Each message is observed once (`fedgen.clients.peers.observe`), and all its receivers use these observations, `seen`.

A *table* has one row for each of the N peers. On a cluster, it is cut into *pages* of rows, which stay on the nodes. A
*plan* is a list of blocks that one worker computes in one call.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs
from fedgen.clients.compressing import PUBLIC
from fedgen.clients.peer_tasks import MODEL, PagedPeers, PeerTraining, train_on_worker
from fedgen.clients.peers import Messages, Models, observe, train_peers
from fedgen.clients.sharded import Paging, place, prune_pages
from fedgen.compression.channel import DecodedRows
from fedgen.contracts import Broadcast
from fedgen.federation.components import Components
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import BlockFailure
from fedgen.server.pools.shared_memory import is_common
from fedgen.server.rounds.collect_results import NO_CLIENTS, find_earlier_failures, map_blocks, note_failures
from fedgen.server.rounds.loop import PendingState, Session, commit_clients, state_after
from fedgen.server.rounds.peer_attack import attack_all_messages
from fedgen.server.rounds.peer_storage import NodeTables
from fedgen.server.rounds.peers import PeerTables, copy_table, place_plans, run_blocks, widen_rows
from fedgen.server.rounds.plans import Plan
from fedgen.server.store.checkpoint import RunState


@dataclass(frozen=True)
class AlteredMessages:
    """The messages rows[n, d] of peers[n], and their observations, if compression or an attack has changed them."""

    peers: Tensor
    rows: Tensor
    seen: Tensors


@dataclass(frozen=True)
class PeersAfterTraining:
    """All peers after local training, before anything is committed.

    Attributes:
        own: [N, d], their models.
        own_seen: {name: [N, ...]}, the observations of these.
        sent: One message per peer. Without an attack or compression, its models are `own` itself.
        silent: The peers that send no readable message.
        failed: The number of peers whose training failed.
        reports: The report of each block.
        attack_memory: The attack's memory for the next round.
        crafted: With compression, the messages that an omniscient attack has replaced.
    """

    own: Tensor
    own_seen: Tensors
    sent: Messages
    silent: list[int]
    failed: int
    reports: list[BlockReport]
    attack_memory: Tensors
    crafted: DecodedRows | None = None

    @property
    def peers(self) -> Tensor:
        """The peers that have trained and sent a model."""
        return torch.cat([NO_CLIENTS, *(report.clients for report in self.reports)])

    @property
    def kept(self) -> list[PendingState]:
        """The client state of these peers."""
        return [PendingState.of(report, report.clients) for report in self.reports if report.client_state]

    @property
    def sizes(self) -> dict[int, int]:
        """Peer -> the bytes of its message; empty without compression."""
        sizes = {peer: size for report in self.reports for peer, size in report.sizes.items()}
        if self.crafted:
            sizes |= self.crafted.sizes
        return sizes

    def public_models(self, session: Session) -> Tensor | None:
        """With compression, return the copies [N, d] of the models that neighbours hold, once there are any."""
        if not session.federation.experiment.compresses:
            return None
        return state_after(session, torch.arange(len(self.own)), self.kept, {PUBLIC}).get(PUBLIC)

    def count_outcomes(self, refused: Collection[int]) -> dict[str, int]:
        """Count the admitted, rejected and failed peers. `refused` are the senders that a receiver has rejected."""
        asked = sum(len(report.clients) + len(report.failed) for report in self.reports)
        unreadable = {peer for report in self.reports for peer in report.rejected}
        rejected = len(unreadable | set(refused))
        return {"admitted": asked - self.failed - rejected, "rejected": rejected, "failed": self.failed}

    def commit(self, run_state: RunState) -> None:
        commit_clients(run_state, self.reports)
        if self.crafted:
            run_state.clients.commit(torch.tensor(list(self.crafted.sizes)), {PUBLIC: self.crafted.state[PUBLIC]})
        run_state.attack_memory = self.attack_memory


def train_and_send(
    session: Session,
    broadcast: Broadcast,
    blocks: list[Tensor],
    last_updates: Tensor | None = None,
    fatal: bool = True,
) -> PeersAfterTraining:
    """Train the peers of `blocks`. The others keep their models and send nothing.

    Args:
        session: The running federation.
        broadcast: The method's broadcast, whose `start` has the models [N, d] of all peers.
        blocks: The numbers of the peers in each block.
        last_updates: For a rule with `sends_change`, the last local updates of the other peers. Default: zeros.
        fatal: Whether to raise FedgenError if all peers fail.
    """
    federation = session.federation
    tables = session.tables
    layout = federation.sent_layout(broadcast.reply_layout)
    start = tables.adopt(broadcast.start)
    own_models = tables.blank(start, layout.size)
    peer_count = len(own_models)

    # 1. Collect the results of the blocks.
    weights = np.ones(peer_count)
    own_seen = PeerTables(peer_count)
    outcomes: list[BlockReport | BlockFailure] = []
    altered: list[AlteredMessages] = []
    for result in _train_blocks(session, replace(broadcast, start=start), blocks, own_models):
        if isinstance(result, BlockFailure):
            outcomes.append(result)
            continue
        report, models = result
        outcomes.append(report)
        if len(models.own):  # otherwise the worker has written them into the table itself
            place(own_models, report.clients, models.own)
        weights[report.clients.numpy()] = report.weights.numpy()
        own_seen.write(report.clients, models.seen)
        if models.sent is not None:
            altered.append(AlteredMessages(report.clients, models.sent, models.sent_seen or models.seen))
    failed = note_failures(session, blocks, outcomes, fatal) if blocks else 0
    reports = [outcome for outcome in outcomes if not isinstance(outcome, BlockFailure)]

    # 2. The other peers keep their models.
    trained_peers = torch.cat([NO_CLIENTS, *(report.clients for report in reports)]).sort().values
    idle_peers = torch.from_numpy(np.setdiff1d(np.arange(peer_count), trained_peers.numpy()))
    if len(idle_peers):
        place(own_models, idle_peers, widen_rows(tables, start, idle_peers, layout.size, last_updates))

    # 3. The messages are the models, unless compression or an attack has altered them in the block.
    sent = own_models
    sent_seen = own_seen
    if altered:
        sent = copy_table(tables, own_models)
        sent_seen = PeerTables(peer_count, own_seen.tensors)
        for messages in altered:
            place(sent, messages.peers, messages.rows)
            sent_seen.write(messages.peers, messages.seen)

    # 4. An attack that needs all honest messages acts only now, unless it crafts one message per receiver.
    attack_memory = session.run_state.attack_memory
    crafted = None
    has_attackers = bool(federation.byzantine_among(trained_peers, session.run_state.round).any())
    if federation.attack.omniscient and has_attackers and not federation.attacks_inboxes(broadcast.phase):
        attacked = attack_all_messages(session, layout, start, sent, weights, trained_peers)
        weights = attacked.weights
        attack_memory = attacked.memory
        crafted = attacked.compressed
        sent = copy_table(tables, sent)
        place(sent, trained_peers, attacked.models)
        sent_seen = PeerTables(peer_count)
        sent_seen.write(trained_peers, tables.measured(_observe_rows, trained_peers, attacked.models))

    unreadable = {peer for report in reports for peer in report.rejected}
    return PeersAfterTraining(
        own=own_models,
        own_seen=own_seen.tensors,
        sent=Messages(models=prune_pages(sent), senders=np.arange(peer_count), weights=weights, seen=sent_seen.tensors),
        silent=sorted(unreadable | set(idle_peers.tolist())),
        failed=failed,
        reports=reports,
        attack_memory=attack_memory,
        crafted=crafted,
    )


def _observe_rows(components: Components, peers: Tensor, models: Tensor) -> Tensors:
    return observe(components, models)


def _train_blocks(
    session: Session, broadcast: Broadcast, blocks: list[Tensor], own_models: Tensor
) -> Iterator[tuple[BlockReport, Models] | BlockFailure]:
    """Yield each block's result. Its models have no rows if a worker has written them into own_models[N, d]."""
    inputs = ExchangeInputs(session.run_state.round, broadcast)
    if session.pool.remote or is_common(own_models):
        yield from _train_on_workers(session, inputs, blocks, own_models)
        return
    for result in map_blocks(session, train_peers, inputs, blocks, session.members_of, keep=1):
        if isinstance(result, BlockFailure):
            yield result
        else:
            yield result.report, session.pool.fetch(result.models)


def _train_on_workers(
    session: Session, inputs: ExchangeInputs, blocks: list[Tensor], own_models: Tensor
) -> Iterator[tuple[BlockReport, Models] | BlockFailure]:
    """Train on workers that leave the models in shared memory, or in pages on their nodes."""
    pool = session.pool
    federation = session.federation
    experiment = federation.experiment
    start = inputs.broadcast.start
    row_bytes = own_models.nbytes // len(own_models)
    paging = Paging.of(blocks, row_bytes)
    if pool.remote:  # each task gets only the models of its own peers
        without_models = replace(inputs, broadcast=replace(inputs.broadcast, start=torch.empty(0)))
        shared = PeerTraining(without_models, paging, into=None)
    else:
        shared = PeerTraining(inputs, paging, into=own_models)
    # A block leaves its models and its client state, and its messages if they differ from the models.
    tables_per_block = 3 if experiment.compresses or experiment.byzantine.clients else 2
    # A large model can start travelling to its receivers at once, unless an attack may still replace it.
    is_final = experiment.gossip.clock == "rounds" and not federation.attack.omniscient
    has_page_per_model = paging.rows == 1
    sends_early = pool.remote and has_page_per_model and is_final

    def make_input(peers: Tensor, block_sizes: list[int]) -> tuple[BlockClients, list[int]]:
        return replace(session.members_of(peers), state=session.own_state({MODEL: start}, peers)), block_sizes

    def run(plans: list[Plan]) -> Iterator[list[PagedPeers] | BlockFailure]:
        items = place_plans(session, plans, blocks, make_input)
        items.readers = _find_receiving_nodes(session) if sends_early else None
        max_pages = paging.pages * tables_per_block * max(len(plan) for plan in plans)
        return session.transport.broadcast(train_on_worker, items, shared, max_pages)

    earlier_failures = find_earlier_failures(session, blocks)
    remaining = {number: peers for number, peers in enumerate(blocks) if number not in earlier_failures}
    results = run_blocks(session.tables.plans(remaining, row_bytes + session.run_state.clients.row_bytes), run)
    for _, result in sorted((earlier_failures | results).items()):
        yield result if isinstance(result, BlockFailure) else result.join(pool.fetch)


def _find_receiving_nodes(session: Session) -> Callable[[list[PagedPeers]], Iterator[tuple[RemoteRef[Tensors], str]]]:
    """Return a function that pairs each message of a plan, one per page, with the nodes that will merge it."""
    by_sender = session.federation.network.graph(session.run_state.round).in_weights.tocsc()
    assert isinstance(session.tables, NodeTables)
    node_of_peer = session.tables.nodes

    def pair_with_nodes(plan: list[PagedPeers]) -> Iterator[tuple[RemoteRef[Tensors], str]]:
        for block in plan:
            for peer, page in zip(block.report.clients.tolist(), block.sent or block.own, strict=True):
                receivers = by_sender.indices[by_sender.indptr[peer] : by_sender.indptr[peer + 1]].tolist()
                for node in {node_of_peer[receiver] for receiver in receivers}:
                    yield page.ref, node

    return pair_with_nodes
