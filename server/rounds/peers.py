"""The two halves of a gossip round, the same for both clocks: peers train and send; peers merge their inboxes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import admission_of, as_sent
from fedgen.clients.cohort import BlockReport, Training, arrived, corrupted, view_of
from fedgen.clients.in_place import MergeInPlace, TrainingInPlace, merge_in_place, train_in_place
from fedgen.clients.merging import Delivery, Memories, Merge, Refused, merge_peers
from fedgen.clients.peers import Messages, observe, train_peers
from fedgen.contracts import Aggregation, Broadcast, Diagnostics, Inbox
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.leaves import with_leaves
from fedgen.machine.device import place_rows
from fedgen.parameters import Array, Layout, Tensors
from fedgen.rows import LocalRows
from fedgen.server.pools.common_memory import is_common
from fedgen.server.pools.pool import BlockFailure, OnDemand
from fedgen.server.rounds.exchange import NOBODY, note_failures, train
from fedgen.server.rounds.loop import Kept, Session, commit_clients
from fedgen.server.store.checkpoint import Standing
from fedgen.server.words import round_name
from fedgen.topology.graph import Matrix


@dataclass(frozen=True)
class Sending:
    """All peers after training.

    own[N, d]: their models; own_seen: observations of these. sent: the messages, whose models are `own` itself without
    an attack. silent: peers that send no readable message; failed: how many of them did not train.
    """

    own: Tensor
    own_seen: Tensors
    sent: Messages
    silent: list[int]
    failed: int
    reports: list[BlockReport]
    attack_memory: Tensors

    @property
    def kept(self) -> list[Kept]:
        """The state of the peers that trained."""
        return [Kept.of(report, report.clients) for report in self.reports if report.client_state]

    @property
    def trained(self) -> Tensor:
        """Who trained, and sent a model."""
        return torch.cat([NOBODY, *(report.clients for report in self.reports)])

    def commit(self, standing: Standing) -> None:
        """Keep the state of the peers that trained, and the memory of the attack."""
        commit_clients(standing, self.reports)
        standing.attack_memory = self.attack_memory

    def counts(self, refused: Collection[int]) -> dict[str, int]:
        """Numbers of admitted, rejected and failed peers; refused: senders whose message a receiver rejected."""
        asked = sum(len(report.clients) + len(report.failed) for report in self.reports)
        rejected = len({client for report in self.reports for client in report.rejected} | set(refused))
        return {"admitted": asked - self.failed - rejected, "rejected": rejected, "failed": self.failed}


def inbox_of_all(senders: Tensor) -> Inbox:
    """All messages of a round as one inbox, which nobody has."""

    def combine() -> Aggregation:
        raise NotImplementedError("peers merge their own inboxes")

    return Inbox(senders, torch.ones(len(senders), dtype=torch.float64), None, combine)


def stored_messages(messages: Messages) -> Tensors:
    """For a checkpoint."""
    return {
        "senders": torch.from_numpy(messages.senders),
        "weights": torch.from_numpy(messages.weights),
        "models": messages.models,
        **{f"seen.{name}": value for name, value in messages.seen.items()},
    }


def restored_messages(tensors: Tensors, device: torch.device) -> Messages:
    """The inverse of `stored_messages`, with the models on that device."""
    seen = {name.removeprefix("seen."): value for name, value in tensors.items() if name.startswith("seen.")}
    return Messages(tensors["models"].to(device), tensors["senders"].numpy(), tensors["weights"].numpy(), seen)


def send(
    session: Session,
    broadcast: Broadcast,
    blocks: list[Tensor],
    changed: Tensor | None = None,
    fatal: bool = True,
) -> Sending:
    """Train the peers of `blocks`; other peers keep their models and send nothing.

    changed[N, j]: the trailing columns of the other peers' rows, zero if not given. fatal: raise FedgenError if all of
    `blocks` failed.
    """
    federation, standing = session.federation, session.standing
    layout = federation.sent_layout(broadcast.expects)
    size = broadcast.start.shape[1]
    own_models = session.spare.empty_like(broadcast.start, layout.size)
    weights = np.ones(len(own_models))
    answers: list[BlockReport | BlockFailure] = []
    seen = ByPeer(len(own_models))
    attacked: list[tuple[Tensor, Tensor, Tensors]] = []
    if in_place := is_common(own_models):
        results = train(session, train_in_place, TrainingInPlace(standing.round, broadcast, into=own_models), blocks)
    else:
        results = train(session, train_peers, Training(standing.round, broadcast), blocks, keep=1)
    for result in results:
        answers.append(result if isinstance(result, BlockFailure) else result.report)
        if isinstance(result, BlockFailure):
            continue
        models = session.pool.fetch(result.models)
        report = result.report
        if not in_place:
            place_rows(own_models, report.clients, models.own)
        weights[report.clients.numpy()] = report.weights.numpy()
        seen.place(report.clients, models.seen)
        if models.sent is not None:
            attacked.append((report.clients, models.sent, models.sent_seen or models.seen))
    failed = note_failures(session, blocks, answers, fatal) if blocks else 0
    reports = [answer for answer in answers if not isinstance(answer, BlockFailure)]
    trained = torch.cat([*(report.clients for report in reports), torch.empty(0, dtype=torch.int64)]).sort().values
    idle = torch.from_numpy(np.setdiff1d(np.arange(len(own_models)), trained.numpy()))
    place_rows(own_models[:, :size], idle, broadcast.start[idle])
    if layout.size > size:
        own_models[idle, size:] = 0 if changed is None else changed[idle]
    sent, sent_seen = own_models, seen
    if attacked:
        sent = session.spare.empty_like(own_models).copy_(own_models)
        sent_seen = ByPeer(len(own_models), seen.tensors)
        for clients, rows, part in attacked:
            place_rows(sent, clients, rows)
            sent_seen.place(clients, part)
    memory = standing.attack_memory
    byzantine = bool(federation.byzantine_among(trained, standing.round).any())
    if federation.attack.omniscient and byzantine and not federation.attacks_inboxes(broadcast.phase):
        sent, weights, memory = _corrupt(session, layout, broadcast.start, sent, weights, trained)
        sent_seen = ByPeer(len(own_models))
        sent_seen.place(trained, observe(federation, sent[trained]))
    unread = {client for report in reports for client in report.rejected}
    silent = sorted(unread | set(idle.tolist()))
    messages = Messages(sent, np.arange(len(own_models)), weights, sent_seen.tensors)
    return Sending(own_models, seen.tensors, messages, silent, failed, reports, memory)


class ByPeer:
    """{name: [N, ...]}, filled block by block; tensors of blocks are copied, so that they can be freed.

    Peers outside of all blocks keep the value in `before`, or `blank`.
    """

    def __init__(self, peers: int, before: Tensors | None = None, blank: float = 0.0) -> None:
        self.peers, self.blank = peers, blank
        self.tensors = {name: value.clone() for name, value in (before or {}).items()}

    def place(self, clients: Tensor, part: Tensors) -> None:
        """part {name: [n, ...]} of these clients[n]."""
        for name, value in part.items():
            if name not in self.tensors:
                self.tensors[name] = value.new_full((self.peers, *value.shape[1:]), self.blank)
            place_rows(self.tensors[name], clients, value)


def _corrupt(
    session: Session, layout: Layout, start: Tensor, sent: Tensor, weights: Array, trained: Tensor
) -> tuple[Tensor, Array, Tensors]:
    """(models sent[N, d], weights, memory) after an omniscient attack; start[N, d]: models before training."""
    federation, standing = session.federation, session.standing
    unchanged = start.new_zeros(len(trained), layout.size - start.shape[1])
    nothing = start.new_zeros(layout.size)
    context = federation.context(nothing, layout, trained, standing.round, memory=standing.rule_memory)
    began = torch.cat([start[trained], unchanged], dim=1)
    view = view_of(federation, context, torch.from_numpy(weights)[trained], memory=standing.attack_memory, start=began)
    rows, scaled, memory = corrupted(federation, LocalRows(sent[trained], federation.slice_width), view)
    attacked = sent.index_copy(0, trained.to(sent.device), as_sent(rows.collect(), layout.dtype))
    changed = weights.copy()
    changed[trained.numpy()] = scaled.numpy()
    return attacked, changed, memory


@dataclass(frozen=True)
class Merging:
    """All peers after the merge: state {name: [N, ...]}.

    diagnostics: of all N peers, NaN for those that did not merge. stacked {name: [N, ...]}, memories: as in `Delivery`,
    for the next round.
    """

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
    heard: Matrix,
    own_seen: Tensors | None = None,
) -> Merging:
    """The receivers of `blocks` merge their inboxes into own_models[N, d].

    heard csr[N, m]: mixing weights of the messages that arrived. Raises FedgenError if a block fails.
    """
    federation, standing = session.federation, session.standing
    others = {name: value for name, value in standing.state.items() if name not in federation.common_state | {"model"}}
    layout = federation.sent_layout(broadcast.expects)
    shared = Merge(standing.round, layout, own_models, others, messages, own_seen)
    before = {"model": own_models[:, : broadcast.start.shape[1]], **others}
    state = {name: session.spare.empty_like(value) for name, value in before.items()}
    if sum(map(len, blocks)) < len(own_models):
        for name, value in before.items():
            state[name].copy_(value)
    stacked = ByPeer(len(own_models), standing.rule_memory if federation.mixes else None)
    memories: list[Memories] = []
    scalars, by_weight = ByPeer(len(own_models), blank=torch.nan), ByPeer(len(own_models), blank=torch.nan)
    refused: Refused = {}
    alone: list[int] = []
    lowered: dict[int, int] = {}
    deliveries = OnDemand(blocks, lambda receivers: _delivery(standing, receivers, heard))
    if into := {name: value for name, value in state.items() if is_common(value)}:
        results = session.pool.map(merge_in_place, deliveries, MergeInPlace(shared, into))
    else:
        results = session.pool.map(merge_peers, deliveries, shared)
    for result in results:
        if isinstance(result, BlockFailure):
            raise FedgenError(f"{round_name(standing.round)}: models could not be merged: {result.reason}")
        for name, value in result.state.items():
            place_rows(state[name], result.receivers, value)
        stacked.place(result.receivers, result.stacked)
        memories.append(with_leaves(result.memories, Tensor, Tensor.clone))
        scalars.place(result.receivers, _wide(result.diagnostics.scalars))
        by_weight.place(result.receivers, _wide(result.diagnostics.by_weight))
        alone += result.alone
        lowered |= result.lowered
        for sender, (why, times) in result.refused.items():
            refused[sender] = refused.get(sender, (why, 0))[0], refused.get(sender, (why, 0))[1] + times
    _note(session, refused, sorted(alone), lowered)
    whole = {name: state.get(name, value) for name, value in standing.state.items()}
    diagnostics = Diagnostics(scalars.tensors, by_weight=by_weight.tensors)
    kept = standing.memories.updated(memories)
    return Merging(whole, refused, sorted(alone), stacked.tensors, kept, diagnostics)


def _wide(tensors: Tensors) -> Tensors:
    return {name: value.double() for name, value in tensors.items()}


def _delivery(standing: Standing, receivers: Tensor, heard: Matrix) -> Delivery:
    stacked = {name: value[receivers] for name, value in standing.rule_memory.items()}
    return Delivery(receivers, heard[receivers.numpy()], stacked, standing.memories.of(receivers.tolist()))


def _note(session: Session, refused: Refused, alone: list[int], lowered: Mapping[int, int]) -> None:
    """Log rejected senders, receivers with too few messages to merge, and those whose rule withstands less than f."""
    journal = session.journal
    round = session.standing.round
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


def returning(federation: Federation, round: int) -> Array:
    """int64[k]: peers that were absent in the last round and are present in this one."""
    network = federation.network
    return np.flatnonzero(network.gone(round - 1) & ~network.gone(round))


def pulled(federation: Federation, state: Tensors, round: int) -> Tensors:
    """The state after every returning peer has replaced its model by the answer of a neighbour.

    A peer without a present neighbour, or whose answer is rejected, keeps its old model.
    """
    network = federation.network
    back = returning(federation, round)
    if not len(back):
        return state
    graph = network.graph(round)
    there = ~network.gone(round) & ~network.gone(round - 1)
    near = {peer: graph.inbox(peer)[there[graph.inbox(peer)]] for peer in back.tolist()}
    asking = torch.tensor([peer for peer in near if len(near[peer])], dtype=torch.int64)
    words = federation.streams.words("pull", round, asking, 1)[:, 0]
    neighbours = torch.tensor(
        [int(near[peer][word % len(near[peer])]) for peer, word in zip(asking.tolist(), words.tolist(), strict=True)],
        dtype=torch.int64,
    )
    answers, read = _answers(federation, state["model"], torch.from_numpy(np.flatnonzero(there)), neighbours, round)
    models = state["model"].clone()
    layout = federation.method.layout
    alike = torch.ones(len(asking), dtype=torch.float64)
    differences = LocalRows(answers - models[asking])
    admitted = read & admission_of(differences, alike, models[asking], layout, federation.limits()).mask
    models[asking[admitted]] = answers[admitted]
    return {**state, "model": models}


def _answers(
    federation: Federation, models: Tensor, there: Tensor, neighbours: Tensor, round: int
) -> tuple[Tensor, Tensor]:
    """(answers[k, d] of the asked peers, bool[k]: whether they can be decoded).

    The attack sees the models[N, d] of all present peers.
    """
    byzantine = federation.byzantine_among(neighbours, round)
    readable = torch.ones(len(neighbours), dtype=torch.bool)
    if not byzantine.any():
        return models[neighbours], readable
    layout = federation.method.layout
    equal = torch.ones(len(there), dtype=torch.float64)
    context = federation.context(models.new_zeros(layout.size), layout, there, round)
    view = view_of(federation, context, equal, start=models[there])
    attacked = corrupted(federation, LocalRows(models[there], federation.slice_width), view)[0].collect()
    rows = attacked[torch.searchsorted(there, neighbours)].to(models.dtype)
    rows, _, unread = arrived(
        federation, layout, round, neighbours, rows, torch.ones(len(neighbours), dtype=torch.float64)
    )
    readable[list(unread)] = False
    return rows, readable
