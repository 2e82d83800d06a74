"""The two halves of a gossip round, synchronous or asynchronous: peers train and send, then they merge."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import AsSent
from fedgen.basics.leaves import RemoteRef, with_leaves
from fedgen.basics.used_settings import mark_used
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs, apply_attack, attack_context_of
from fedgen.clients.compressing import PUBLIC, ROWS, SIZES, Resend, resent_sizes
from fedgen.clients.merging import Delivery, Memories, Merge, MergeReport, Refused, merge_peers
from fedgen.clients.peer_tasks import (
    MODEL,
    MergeInPlace,
    PagedMerge,
    PagedPeers,
    PeerTraining,
    merge_in_place,
    merge_on_node,
    restrict_inputs,
    train_on_worker,
)
from fedgen.clients.peers import Messages, Models, observe, train_peers
from fedgen.clients.remote import Remote, move_tensor
from fedgen.clients.sharded import Paging, Sharded, columns, place, prune_pages, replace_rows, select_rows
from fedgen.compression.channel import DecodedRows
from fedgen.contracts import Aggregation, Broadcast, Diagnostics, Inbox
from fedgen.errors import FedgenError
from fedgen.federation.components import Components
from fedgen.machine.device import place_rows
from fedgen.parameters import Array, Layout, Tensors
from fedgen.server.pools.pool import BlockFailure, Item, Placed, Result
from fedgen.server.pools.shared_memory import is_common
from fedgen.server.rounds.answers import NOBODY, given_up, note_failures, train
from fedgen.server.rounds.loop import PendingState, Session, commit_clients, state_after
from fedgen.server.rounds.plans import Plan, run_plans
from fedgen.server.rounds.tables import LocalTables, NodeTables
from fedgen.server.store.checkpoint import RunState
from fedgen.server.words import round_name
from fedgen.topology.graph import Matrix


@dataclass(frozen=True)
class Sending:
    """All peers after training: their models own[N, d], observations of these, and the messages `sent`.

    Without an attack, the models of `sent` are `own` itself. `silent` peers send no readable message, and `failed`
    counts those that did not train. `crafted` holds the compressed messages of an omniscient attack.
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
    def sizes(self) -> dict[int, int]:
        """Peer -> the bytes of its message; empty without compression."""
        own = {peer: size for report in self.reports for peer, size in report.sizes.items()}
        return own | (self.crafted.sizes if self.crafted else {})

    def public(self, session: Session) -> Tensor | None:
        """Return the public models [N, d] after these messages; None without compression or before any message."""
        if not session.federation.experiment.compresses:
            return None
        return state_after(session, torch.arange(len(self.own)), self.kept, {PUBLIC}).get(PUBLIC)

    @property
    def kept(self) -> list[PendingState]:
        """The state of the peers that trained."""
        return [PendingState.of(report, report.clients) for report in self.reports if report.client_state]

    @property
    def trained(self) -> Tensor:
        """The peers that trained and sent a model."""
        return torch.cat([NOBODY, *(report.clients for report in self.reports)])

    def commit(self, run_state: RunState) -> None:
        commit_clients(run_state, self.reports)
        if self.crafted:
            run_state.clients.commit(torch.tensor(list(self.crafted.sizes)), {PUBLIC: self.crafted.state[PUBLIC]})
        run_state.attack_memory = self.attack_memory

    def counts(self, refused: Collection[int]) -> dict[str, int]:
        """Count the admitted, rejected and failed peers. `refused` are the senders that a receiver rejected."""
        asked = sum(len(report.clients) + len(report.failed) for report in self.reports)
        rejected = len({client for report in self.reports for client in report.rejected} | set(refused))
        return {"admitted": asked - self.failed - rejected, "rejected": rejected, "failed": self.failed}


def inbox_of_all(senders: Tensor) -> Inbox:
    """Build a notional inbox with all messages of a round."""

    def combine() -> Aggregation:
        raise NotImplementedError("peers merge their own inboxes")

    return Inbox(senders, torch.ones(len(senders), dtype=torch.float64), None, combine)


def pack_messages(messages: Messages) -> Tensors:
    """Convert messages to tensors for a checkpoint."""
    return {
        "senders": torch.from_numpy(messages.senders),
        "weights": torch.from_numpy(messages.weights),
        "models": messages.models,
        **{f"seen.{name}": value for name, value in messages.seen.items()},
    }


def unpack_messages(tensors: Tensors, device: torch.device) -> Messages:
    seen = {name.removeprefix("seen."): value for name, value in tensors.items() if name.startswith("seen.")}
    return Messages(
        move_tensor(tensors["models"], device), tensors["senders"].numpy(), tensors["weights"].numpy(), seen
    )


def send(
    session: Session, broadcast: Broadcast, blocks: list[Tensor], changed: Tensor | None = None, fatal: bool = True
) -> Sending:
    """Train the peers of `blocks`; the others keep their models and send nothing.

    changed[N, j] holds the trailing columns of the others' rows (default: zeros). For `fatal`, see `note_failures`.
    """
    federation, run_state = session.federation, session.run_state
    tables = session.tables
    layout = federation.sent_layout(broadcast.reply_layout)
    start = tables.adopt(broadcast.start)
    own_models = tables.blank(start, layout.size)
    weights = np.ones(len(own_models))
    answers: list[BlockReport | BlockFailure] = []
    seen = ByPeer(len(own_models))
    attacked: list[tuple[Tensor, Tensor, Tensors]] = []
    for result in _train_blocks(session, replace(broadcast, start=start), blocks, own_models):
        answers.append(result if isinstance(result, BlockFailure) else result[0])
        if isinstance(result, BlockFailure):
            continue
        report, models = result
        if len(models.own):
            place(own_models, report.clients, models.own)
        weights[report.clients.numpy()] = report.weights.numpy()
        seen.place(report.clients, models.seen)
        if models.sent is not None:
            attacked.append((report.clients, models.sent, models.sent_seen or models.seen))
    failed = note_failures(session, blocks, answers, fatal) if blocks else 0
    reports = [answer for answer in answers if not isinstance(answer, BlockFailure)]
    trained = torch.cat([*(report.clients for report in reports), NOBODY]).sort().values
    idle = torch.from_numpy(np.setdiff1d(np.arange(len(own_models)), trained.numpy()))
    if len(idle):
        place(own_models, idle, _widen_rows(tables, start, idle, layout.size, changed))
    sent, sent_seen = own_models, seen
    if attacked:
        sent = _copy_table(tables, own_models)
        sent_seen = ByPeer(len(own_models), seen.tensors)
        for clients, rows, part in attacked:
            place(sent, clients, rows)
            sent_seen.place(clients, part)
    memory, crafted = run_state.attack_memory, None
    byzantine = bool(federation.byzantine_among(trained, run_state.round).any())
    if federation.attack.omniscient and byzantine and not federation.attacks_inboxes(broadcast.phase):
        rows, weights, memory = _corrupt(session, layout, start, sent, weights, trained)
        rows, crafted = _bound(session, layout, start, sent, rows, trained)
        sent = _copy_table(tables, sent)
        place(sent, trained, rows)
        sent_seen = ByPeer(len(own_models))
        sent_seen.place(trained, tables.measured(_observe_rows, trained, rows))
    unread = {client for report in reports for client in report.rejected}
    silent = sorted(unread | set(idle.tolist()))
    messages = Messages(prune_pages(sent), np.arange(len(own_models)), weights, sent_seen.tensors)
    return Sending(own_models, seen.tensors, messages, silent, failed, reports, memory, crafted)


def _train_blocks(
    session: Session, broadcast: Broadcast, blocks: list[Tensor], own_models: Tensor
) -> Iterator[tuple[BlockReport, Models] | BlockFailure]:
    """Yield each block's result. Its models have no rows if a worker has written them into own_models[N, d]."""
    pool = session.pool
    inputs = ExchangeInputs(session.run_state.round, broadcast)
    if not pool.remote and not is_common(own_models):
        for result in train(session, train_peers, inputs, blocks, session.members_of, keep=1):
            yield result if isinstance(result, BlockFailure) else (result.report, pool.fetch(result.models))
        return

    def members(peers: Tensor) -> BlockClients:
        return replace(session.members_of(peers), state=session.own_state({MODEL: broadcast.start}, peers))

    row_bytes = own_models.nbytes // len(own_models)
    paging = Paging.of(blocks, row_bytes)
    shared = PeerTraining(inputs, paging, own_models)
    if pool.remote:
        shared = PeerTraining(replace(inputs, broadcast=replace(broadcast, start=torch.empty(0))), paging, None)
    early = pool.remote and paging.rows == 1 and session.federation.experiment.gossip.clock == "rounds"
    changes = session.federation.experiment.compresses or bool(session.federation.experiment.byzantine.clients)
    pages = paging.pages * (2 + changes)  # of a block's models, client state and, if they differ, messages

    def call(plans: list[Plan]) -> Iterator[list[PagedPeers] | BlockFailure]:
        items = _place_plans(session, plans, blocks, lambda peers, sizes: (members(peers), sizes))
        items.readers = _neighbours_nodes(session) if early and not session.federation.attack.omniscient else None
        return session.transport.broadcast(train_on_worker, items, shared, pages * max(map(len, plans)))

    failed = given_up(session, blocks)
    wanted = {number: peers for number, peers in enumerate(blocks) if number not in failed}
    results = _by_block(session.tables.plans(wanted, row_bytes + session.run_state.clients.row_bytes), call)
    for _, paged in sorted((failed | results).items()):
        yield paged if isinstance(paged, BlockFailure) else paged.whole(pool.fetch)


def _place_plans(
    session: Session, plans: list[Plan], blocks: list[Tensor], make: Callable[[Tensor, list[int]], Item]
) -> Placed[Item]:
    """Build one item per plan on the node of its peers, as make(all its peers, the sizes of its blocks)."""
    peers = [torch.cat([blocks[number] for number in plan]) for plan in plans]
    return Placed(
        len(plans),
        lambda at: make(peers[at], [len(blocks[number]) for number in plans[at]]),
        [*map(session.node_of, peers)],
        [*map(len, peers)],
    )


def _by_block(
    plans: list[Plan], call: Callable[[list[Plan]], Iterator[list[Result] | BlockFailure]]
) -> dict[int, Result | BlockFailure]:
    results: dict[int, Result | BlockFailure] = {}
    for plan, result in run_plans(plans, call):
        results.update(zip(plan, [result] if isinstance(result, BlockFailure) else result, strict=True))
    return results


def _neighbours_nodes(session: Session) -> Callable[[list[PagedPeers]], Iterator[tuple[RemoteRef[Tensors], str]]]:
    """Return a function that yields the nodes that will merge each model of a plan, with one model per page."""
    receivers = session.federation.network.graph(session.run_state.round).in_weights.tocsc()
    assert isinstance(session.tables, NodeTables)
    homes = session.tables.nodes

    def readers(plan: list[PagedPeers]) -> Iterator[tuple[RemoteRef[Tensors], str]]:
        for paged in plan:
            for peer, page in zip(paged.report.clients.tolist(), paged.sent or paged.own, strict=True):
                neighbours = receivers.indices[receivers.indptr[peer] : receivers.indptr[peer + 1]].tolist()
                yield from ((page.ref, node) for node in {homes[neighbour] for neighbour in neighbours})

    return readers


def _copy_table(tables: LocalTables, table: Tensor) -> Tensor:
    return prune_pages(table) if isinstance(table, Sharded) else tables.blank(table).copy_(table)


def _widen_rows(tables: LocalTables, models: Tensor, peers: Tensor, size: int, changed: Tensor | None = None) -> Tensor:
    """[n, size]: the rows of peers[n] in models[N, d], followed by those in changed[N, size - d], or by zeros."""
    rows = select_rows(models, peers)
    if size == models.shape[1]:
        return rows
    if changed is None:
        return tables.compute(partial(_pad_rows, size), peers, rows)[MODEL]
    return tables.compute(_side_by_side, peers, rows, select_rows(changed, peers))[MODEL]


def _pad_rows(size: int, components: Components, peers: Tensor, rows: Tensor) -> Tensors:
    return {MODEL: torch.nn.functional.pad(rows, (0, size - rows.shape[1]))}


def _side_by_side(components: Components, peers: Tensor, left: Tensor, right: Tensor) -> Tensors:
    return {MODEL: torch.cat([left, right.to(left)], dim=1)}


def _observe_rows(components: Components, peers: Tensor, models: Tensor) -> Tensors:
    return observe(components, models)


class ByPeer:
    """Tables {name: [N, ...]} that copy in block after block. Other peers keep the value in `before`, or `blank`."""

    def __init__(self, peers: int, before: Tensors | None = None, blank: float = 0.0) -> None:
        self.peers, self.blank = peers, blank
        self.tensors = {name: value.clone() for name, value in (before or {}).items()}

    def place(self, clients: Tensor, part: Tensors) -> None:
        for name, value in part.items():
            if name not in self.tensors:
                self.tensors[name] = value.new_full((self.peers, *value.shape[1:]), self.blank)
            place_rows(self.tensors[name], clients, value)


def _corrupt(
    session: Session, layout: Layout, start: Tensor, sent: Tensor, weights: Array, trained: Tensor
) -> tuple[Tensor, Array, Tensors]:
    """Apply an omniscient attack to trained[n], which began at start[N, d]. Return models[n, d], weights[N], memory."""
    federation, run_state = session.federation, session.run_state
    tables = session.tables
    nothing = start.new_zeros(layout.size)
    context = federation.context(nothing, layout, trained, run_state.round, memory=run_state.rule_memory)
    began = _widen_rows(tables, start, trained, layout.size)
    attack_context = attack_context_of(
        federation, context, torch.from_numpy(weights)[trained], memory=run_state.attack_memory, start=began
    )
    rows, scaled, memory = apply_attack(federation, tables.rows(sent, trained), attack_context)
    attacked = tables.table(rows.map(AsSent(layout.dtype)), trained)
    changed = weights.copy()
    changed[trained.numpy()] = scaled.numpy()
    return attacked, changed, memory


def _bound(
    session: Session, layout: Layout, start: Tensor, sent: Tensor, rows: Tensor, trained: Tensor
) -> tuple[Tensor, DecodedRows | None]:
    """Limit each attacked model in rows[n, d] to what one compressed message can convey."""
    federation, round = session.federation, session.run_state.round
    if federation.channel(layout) is None:
        return rows, None
    places = federation.byzantine_among(trained, round).nonzero().flatten()
    peers = trained[places]
    began = _widen_rows(session.tables, start, peers, layout.size)
    public = session.run_state.clients.handles(peers, {PUBLIC}).get(PUBLIC, began)
    tables = select_rows(sent, peers), select_rows(rows, places), public, began
    resent = session.tables.compute(Resend(layout, frozenset(), round), peers, *tables)
    if not (sizes := resent_sizes(peers, resent)):
        return rows, None
    changed = (resent[SIZES] >= 0).nonzero().flatten()
    crafted = DecodedRows(select_rows(resent[ROWS], changed), sizes, {}, {PUBLIC: select_rows(resent[PUBLIC], changed)})
    return replace_rows(rows, places[changed], crafted.rows), crafted


@dataclass(frozen=True)
class Merging:
    """The peers after the merge, with their state {name: [N, ...]}. Diagnostics are NaN if a peer did not merge."""

    state: Tensors
    refused: Refused
    alone: list[int]
    stacked: Tensors
    memories: Memories
    diagnostics: Diagnostics


def merge(
    session: Session,
    broadcast: Broadcast,
    blocks: list[Tensor],
    own_models: Tensor,
    messages: Messages,
    received: Matrix,
    own_seen: Tensors | None = None,
    public: Tensor | None = None,
) -> Merging:
    """Let the receivers in `blocks` merge their inboxes into own_models[N, d], with the weights received csr[N, m]."""
    federation, run_state = session.federation, session.run_state
    others = {name: value for name, value in run_state.state.items() if name not in federation.common_state | {"model"}}
    layout = federation.sent_layout(broadcast.reply_layout)
    seen = own_seen if public is None else None
    mixing = federation.network.mixing_in(run_state.round)
    shared = Merge(run_state.round, layout, own_models, others, messages, seen, public, mixing)
    before = {"model": columns(own_models, 0, broadcast.start.shape[1]), **others}
    everyone = sum(map(len, blocks)) == len(own_models)
    state = {
        name: session.tables.blank(old) if everyone else _copy_table(session.tables, old)
        for name, old in before.items()
    }
    stacked = ByPeer(len(own_models), run_state.rule_memory if federation.merges_batched else None)
    memories: list[Memories] = []
    scalars, by_weight = ByPeer(len(own_models), blank=torch.nan), ByPeer(len(own_models), blank=torch.nan)
    refused: Refused = {}
    alone: list[int] = []
    lowered: dict[int, int] = {}
    for result in _merge_blocks(session, shared, blocks, received, state):
        if isinstance(result, BlockFailure):
            raise FedgenError(f"{round_name(run_state.round)}: models could not be merged: {result.reason}")
        for name, value in result.state.items():
            place(state[name], result.receivers, value)
        stacked.place(result.receivers, result.stacked)
        memories.append(with_leaves(result.memories, Tensor, _own_copy))
        scalars.place(result.receivers, _wide(result.diagnostics.scalars))
        by_weight.place(result.receivers, _wide(result.diagnostics.by_weight))
        mark_used(*result.used)
        alone += result.alone
        lowered |= result.lowered
        for sender, (why, times) in result.refused.items():
            refused[sender] = refused.get(sender, (why, 0))[0], refused.get(sender, (why, 0))[1] + times
    _note(session, refused, sorted(alone), lowered)
    whole = {name: prune_pages(state.get(name, value)) for name, value in run_state.state.items()}
    diagnostics = Diagnostics(scalars.tensors, by_weight=by_weight.tensors)
    kept = run_state.memories.with_updates(memories)
    return Merging(whole, refused, sorted(alone), stacked.tensors, kept, diagnostics)


def _merge_blocks(
    session: Session, shared: Merge, blocks: list[Tensor], received: Matrix, state: Tensors
) -> Iterator[MergeReport | BlockFailure]:
    """The result of each block, without the state that a worker has written into the tables of `state` itself."""
    pool, run_state = session.pool, session.run_state
    inboxes = Delivery(torch.arange(len(shared.own)), received, run_state.rule_memory, run_state.memories)
    if not pool.remote:
        deliveries = Placed.of_blocks(blocks, inboxes.of)
        if into := {name: value for name, value in state.items() if is_common(value)}:
            return pool.map(merge_in_place, deliveries, MergeInPlace(shared, into))
        return pool.map(merge_peers, deliveries, shared)
    row_bytes = shared.own.nbytes // len(shared.own)
    paging = Paging.of(blocks, row_bytes)

    def call(plans: list[Plan]) -> Iterator[list[PagedMerge] | BlockFailure]:
        items = _place_plans(
            session, plans, blocks, lambda peers, sizes: (*restrict_inputs(shared, inboxes, peers), sizes)
        )
        pages = paging.pages + (not session.federation.merges_batched or session.federation.attacks_inboxes("train"))
        return pool.map(merge_on_node, items, paging, pages * max(map(len, plans)))

    results = sorted(_by_block(session.tables.plans(dict(enumerate(blocks)), row_bytes), call).items())
    return (result if isinstance(result, BlockFailure) else result.whole(pool.fetch) for _, result in results)


def _own_copy(tensor: Tensor) -> Tensor:
    """A tensor that does not keep the memory of a whole result alive."""
    return tensor if isinstance(tensor, Remote) else tensor.clone()


def _wide(tensors: Tensors) -> Tensors:
    return {name: value.double() for name, value in tensors.items()}


def _note(session: Session, refused: Refused, alone: list[int], lowered: Mapping[int, int]) -> None:
    """Log rejected senders, receivers with too few messages to merge, and those whose rule withstands less than f."""
    journal = session.journal
    round = session.run_state.round
    for sender, (why, times) in sorted(refused.items()):
        journal.event("rejected", round, client=sender, reason=why, receivers=times)
    if alone:
        journal.event("alone", round, clients=alone, reason="too few messages to merge")
    if lowered:
        f = session.federation.experiment.aggregation.f
        least = min(lowered.values())
        inboxes = f"{len(lowered)} inboxes withstand less, down to {least}"
        reason = f"aggregation.f = {f}, and with messages rejected {inboxes}"
        journal.event("bound_lowered", round, reason=reason, f=least, clients=sorted(lowered))
