"""Synchronous gossip: in each round, every peer trains, sends its model to its neighbours, and merges theirs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.peers import Messages
from fedgen.clients.remote import InitialTensor, move_tensor
from fedgen.clients.sharded import Sharded, as_sharded, form_of
from fedgen.contracts import Broadcast
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.federation.diffusion import check_diffusion
from fedgen.machine.libraries import sparse
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.client_tests import evaluate_clients
from fedgen.server.rounds.exchange import exchange
from fedgen.server.rounds.finish import RoundResult, finish_round
from fedgen.server.rounds.links import Links
from fedgen.server.rounds.loop import Loop, PendingState, Session, Stopwatch
from fedgen.server.rounds.measures import (
    Metrics,
    assess_peers,
    consensus_distance,
    evaluate_all_peers,
    honest_means,
    honest_participants,
    mean_of,
    mean_row,
    note_inboxes,
    own_metrics,
    summary,
)
from fedgen.server.rounds.peer_clock import PeerClock
from fedgen.server.rounds.peers import Merging, Sending, inbox_of_all, merge, pack_messages, send, unpack_messages
from fedgen.server.rounds.rejoin import pull_models
from fedgen.server.rounds.star import note_redrawn
from fedgen.server.store.checkpoint import RunState
from fedgen.server.words import format_count
from fedgen.settings.choice import within
from fedgen.topology.graph import Matrix, by_row, entries
from fedgen.tracking.record import RoundRecord, Traffic


@dataclass(frozen=True)
class LateMessages:
    """Messages that arrive after their round. edges int64[l, 2] holds the receiver and the index in `messages`."""

    edges: Array
    messages: Messages

    @classmethod
    def of(cls, messages: Messages, edges: Array) -> LateMessages:
        """Collect the late ones of this round's messages. edges int64[l, 2] holds their receivers and senders."""
        senders, places = np.unique(edges[:, 1], return_inverse=True)
        return cls(np.stack([edges[:, 0], places], axis=1), messages.of(senders))

    def tensors(self) -> Tensors:
        return {"edges": torch.from_numpy(self.edges), **pack_messages(self.messages)} if len(self.edges) else {}

    @classmethod
    def restore(cls, tensors: Tensors, device: torch.device) -> LateMessages:
        """Rebuild late messages from the result of `tensors`, which must not be empty."""
        return cls(tensors["edges"].numpy(), unpack_messages(tensors, device))

    def joined(self, now: Messages, received: Matrix, mixing: Matrix, gone: Array) -> tuple[Messages, Matrix]:
        """Append the late messages to those of this round. Return messages[m] and their mixing weights, CSR [N, m].

        A late message counts if its receiver is present, is still a neighbour, and has no newer message from the
        sender. `mixing` is CSR [N, N], the weights of all neighbours.
        """
        receivers, places = self.edges[:, 0], self.edges[:, 1]
        senders = self.messages.senders[places]
        weights = entries(mixing, receivers, senders)
        counts = (weights > 0) & (entries(received, receivers, senders) == 0) & ~gone[receivers]
        peers = received.shape[0]
        joined = sparse.csr_array(
            (
                np.concatenate([received.data, weights[counts]]),
                (
                    np.concatenate([by_row(received, np.arange(peers)), receivers[counts]]),
                    np.concatenate([received.indices, len(now.senders) + places[counts]]),
                ),
            ),
            shape=(peers, len(now.senders) + len(self.messages.senders)),
        )
        joined.sort_indices()
        return now + self.messages, joined


class Gossip(Loop):
    """The loop of decentralised training: all peers train and merge in every round."""

    def check(self, federation: Federation) -> None:
        """Refuse an invalid graph too, and one in which a peer has fewer neighbours than the rule needs."""
        super().check(federation)
        network = federation.network
        network.weights(0)
        if network.peers > 1:
            check_inboxes(federation)
        check_diffusion(federation.experiment, network)

    def initial_state(self, federation: Federation) -> Tensors:
        """Create the states {name: [N, ...]} of all peers. Names in the method's `common` have one shared tensor."""
        peers = federation.experiment.data.clients
        common = federation.common_state
        together = {
            name: value if name in common else value.repeat(peers, *[1] * value.ndim)
            for name, value in federation.method.initial_state(0).items()
        }
        if not federation.experiment.gossip.seed_agreement:
            for peer in range(1, peers):
                for name, value in federation.method.initial_state(peer).items():
                    if name not in common:
                        together[name][peer] = value
        return together

    def initial_handles(self, federation: Federation) -> Tensors:
        peers = federation.experiment.data.clients
        replicas = np.zeros(peers, np.int64) if federation.experiment.gossip.seed_agreement else np.arange(peers)
        state = federation.method.initial_state(0)
        for name in state.keys() - federation.common_state:
            pages = [
                (InitialTensor.of(federation, replica, name, state[name]), 0) for replica in range(replicas[-1] + 1)
            ]
            state[name] = Sharded.of(form_of(pages[0][0]), pages, replicas.copy(), np.zeros(peers, np.int64))
        return state

    def adopt(self, federation: Federation, state: Tensors) -> Tensors:
        return {name: value if name in federation.common_state else as_sharded(value) for name, value in state.items()}

    def final_model(self, federation: Components, state: Tensors, round: int) -> Tensor:
        """Mean model of the peers that are honest in this round."""
        return mean_of(state["model"], honest_participants(federation, round)).to(state["model"].dtype)

    def current_model(self, session: Session, round: int) -> Tensor:
        models = session.federation.for_evaluation(session.run_state.state)["model"]
        if not isinstance(models, Sharded):
            return super().current_model(session, round)
        return session.tables.rows(models, honest_participants(session.federation, round)).map(mean_row).collect()[0]

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation, run_state = session.federation, session.run_state
        clock = Stopwatch()
        method = federation.method
        round = run_state.round
        # 1. Peers that are present; those that come back pull a neighbour's model first.
        gone = federation.network.gone(round)
        broadcast = method.broadcast(pull_models(session.tables, run_state.state, round), round)
        time, away = PeerClock(session), gone
        gone = time.absent_from_round(away) if broadcast.reduce == "aggregate" else away
        blocks = present(federation.cohort(round, everyone=True), gone)
        note_redrawn(session, blocks)
        if broadcast.reduce != "aggregate":
            return flood(session, broadcast, blocks, evaluate, clock)
        # 2. They train and send; attacks change what Byzantine peers send.
        sending = send(session, broadcast, blocks)
        clock.lap("train")
        # 3. Every peer merges its inbox and runs `server_update`.
        messages = sending.sent
        received, late, links = arriving(session, sending, gone, time)
        if run_state.loop_state:  # late messages of the round before
            mixing = federation.network.weights(round)
            earlier = LateMessages.restore(run_state.loop_state, broadcast.start.device)
            messages, received = earlier.joined(messages, received, mixing, gone)
        note_inboxes(session, received, messages.senders)
        own_seen = None if sending.failed else sending.own_seen
        merging = merge(session, broadcast, blocks, sending.own, messages, received, own_seen, sending.public(session))
        if skipped := 1 < sum(map(len, blocks)) == len(merging.alone):
            session.journal.event("skipped", round, reason="no peer received enough messages to merge")
        clock.lap("aggregate")
        delayed = LateMessages.of(messages, late).tensors()
        counts = Counts(len(links.senders), received.nnz, received.nnz, links)
        record = conclude(session, broadcast, sending, merging, counts, evaluate, clock, delayed, away)
        return time.commit(replace(record, skipped=skipped))


def check_inboxes(federation: Federation) -> None:
    """Refuse a graph in which a peer cannot merge, and a changing graph in which none can in the first rounds."""
    experiment = federation.experiment
    network = federation.network
    wanted = federation.quorum(0)
    rounds = 1 if network.static else max(1, min(experiment.federation.rounds, 20))
    messages = np.stack([awaited_counts(federation, network.graph(round).degrees) for round in range(rounds)])
    most = messages.max(0) if network.static else messages.max(keepdims=True)[0]
    short = np.flatnonzero(most < wanted.needed)
    if not len(short):
        return
    most_merged = int(most[short[0]])
    shortage = (
        f"peer {short[0]} merges only {most_merged}"
        if network.static
        else f"no peer merges more than {most_merged} in the first {format_count(rounds, 'round')}"
    )
    fixes = "lower aggregation.f or give gossip.topology more edges"
    if experiment.virtual_time.inbox < 1:
        fixes = "lower aggregation.f, give gossip.topology more edges or raise virtual_time.inbox"
    raise SettingError(
        f"aggregation.rule {within(experiment.aggregation.rule, experiment.aggregation.wrappers)} needs "
        f"{wanted.needed} messages in an inbox to tolerate aggregation.f = {wanted.f}, but {shortage}; {fixes}"
    )


def awaited_counts(federation: Federation, neighbours: Array) -> Array:
    """Return how many messages int64[N] each peer waits for before it merges; in synchronous gossip, all."""
    return np.ceil(federation.experiment.virtual_time.inbox * neighbours - 1e-9).astype(np.int64)


@dataclass(frozen=True)
class Counts:
    """Messages of a round: those sent, lost ones included, those that arrived, and those merged."""

    sent: int
    arrived: int
    merged: int
    links: Links


def conclude(
    session: Session,
    broadcast: Broadcast,
    sending: Sending,
    merging: Merging,
    messages: Counts,
    evaluate: bool,
    clock: Stopwatch,
    loop_state: Tensors,
    gone: Array,
) -> RoundRecord:
    """Finish a round or tick in which peers have merged models; gone bool[N] marks the absent ones."""
    round, state = session.run_state.round, merging.state
    client_metrics = own_metrics(session, sending.reports, weighted=False)
    means = honest_means(session.tables, round, state["model"] if evaluate else None, merging.diagnostics)
    schedule = messages.links.state(session, gone)

    def measure() -> tuple[Metrics, Tensors]:
        values = evaluate_all_peers(session, state) | assess_peers(session, state, sending.kept)
        return summarise_peers(session, state, values, sending.kept), values

    def commit(run_state: RunState) -> None:
        sending.commit(run_state)
        run_state.rule_memory, run_state.memories = merging.stacked, merging.memories
        run_state.loop_state, run_state.schedule = loop_state, schedule

    inbox, counts = inbox_of_all(sending.trained), sending.counts(merging.refused)
    size_bytes = sending.sent.models.shape[1] * broadcast.reply_layout.dtype.itemsize
    dense = Traffic(up=size_bytes * messages.sent, down=size_bytes * messages.arrived)
    return finish_round(
        session,
        RoundResult(state, broadcast, inbox, sending.trained, sending.reports, counts, client_metrics, commit),
        measure if evaluate else None,
        clock,
        bytes=messages.links.traffic if session.federation.experiment.compresses else dense,
        messages=messages.merged,
        alone=len(merging.alone),
        aggregation=means.aggregation,
        factor=means.factor,
        variance=means.variance,
        by_weight=means.by_weight,
    )


def summarise_peers(session: Session, state: Tensors, values: Tensors, kept: Sequence[PendingState]) -> Metrics:
    """Return the metrics over the honest peers, given {metric: float64[N]} of every peer."""
    metrics = summary(session, values) | evaluate_clients(session, state, kept)
    return metrics | {"consensus_distance": consensus_distance(session.tables, state["model"], session.run_state.round)}


def present(blocks: list[Tensor], gone: Array) -> list[Tensor]:
    kept = [block[torch.from_numpy(~gone[block.numpy()])] for block in blocks]
    return [block for block in kept if len(block)]


def arriving(session: Session, sending: Sending, gone: Array, time: PeerClock) -> tuple[Matrix, Array, Links]:
    """Return the weights CSR [N, N] of the messages that arrive in this round, the late ones, and all that were sent.

    The late ones are int64[l, 2], receivers and senders. Silent peers and absent ones (gone bool[N]) send nothing. Lost
    messages and those to absent peers do not arrive.
    """
    network, round = session.federation.network, session.run_state.round
    weights = network.weights(round)
    receivers = by_row(weights, np.arange(network.peers))
    sent = ~gone[weights.indices]
    if sending.silent:
        sent &= ~np.isin(weights.indices, sending.silent)
    under_way = sent & ~network.lost(round, receivers, weights.indices)
    links = Links.of(session, sending, receivers[sent], weights.indices[sent], (under_way & ~gone[receivers])[sent])
    timely = time.in_time(links)
    under_way[np.flatnonzero(sent)[links.arrive & ~timely.arrive]] = False
    late = under_way & network.draw_late(round, receivers, weights.indices)
    edges = np.stack([receivers[late], weights.indices[late]], axis=1).astype(np.int64)
    received = under_way & ~late & ~gone[receivers]
    if received.all():
        return weights, edges, timely
    arrived = sparse.csr_array(
        (weights.data[received], (receivers[received], weights.indices[received])), shape=weights.shape
    )
    return arrived, edges, timely


def flood(
    session: Session, broadcast: Broadcast, blocks: list[Tensor], evaluate: bool, clock: Stopwatch
) -> RoundRecord:
    """Run a setup exchange. Its rows are flooded through the network, so every peer receives the same ones."""
    run_state = session.run_state
    method = session.federation.method
    outcome = exchange(session, replace(broadcast, start=broadcast.start[0]), blocks)
    clock.lap("train")
    updated = method.server_update(run_state.state, outcome.inbox, run_state.round)
    state = {name: move_tensor(value, value.device) for name, value in updated.items()}
    if session.pool.remote:
        state = Gossip().adopt(session.federation, state)
    clock.lap("aggregate")

    def measure() -> tuple[Metrics, Tensors]:
        return summary(session, evaluate_all_peers(session, state)) | evaluate_clients(session, state, outcome.kept), {}

    metrics = own_metrics(session, outcome.reports, weighted=True)
    result = RoundResult(
        state, broadcast, outcome.inbox, torch.cat(blocks), outcome.reports, outcome.counts, metrics, outcome.commit
    )
    size_bytes = broadcast.reply_layout.size * broadcast.reply_layout.dtype.itemsize
    sent = outcome.counts["admitted"] + outcome.counts["rejected"]
    messages = sent * session.federation.network.graph(0).in_weights.nnz
    traffic = Traffic(up=size_bytes * messages, down=size_bytes * messages)
    record = finish_round(session, result, measure if evaluate else None, clock, bytes=traffic, messages=messages)
    time = PeerClock(session)
    time.flood(size_bytes * sent)
    return time.commit(record)
