"""Synchronous gossip: in each round, every peer trains, sends its model to its neighbours, and merges theirs.

The state of all N peers is stacked, so `state["model"]` is [N, d]. Who receives what is a sparse matrix of mixing
weights, in CSR form, with a row per receiver and a column per message.

A peer is *away* if it is offline in a round. It is *absent* if it takes no part for any reason: it is away, drops out
or misses the deadline.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.peers import Messages
from fedgen.clients.remote import InitialTensor, move_tensor
from fedgen.clients.sharded import Sharded, as_sharded
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.federation.diffusion import check_diffusion
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.client_tests import evaluate_clients
from fedgen.server.rounds.deliveries import deliver_messages
from fedgen.server.rounds.exchange import exchange
from fedgen.server.rounds.finish import RoundResult, finish_round
from fedgen.server.rounds.gossip_finish import (
    MessageCounts,
    finish_gossip_round,
    summarise_peers,
)
from fedgen.server.rounds.honest_clients import honest_participants
from fedgen.server.rounds.inbox_sizes import check_inbox_sizes
from fedgen.server.rounds.late_messages import LateMessages
from fedgen.server.rounds.links import Transfers
from fedgen.server.rounds.loop import Loop, Session, Stopwatch
from fedgen.server.rounds.measures import average_over_peers, evaluate_all_peers, run_method_evaluator_on_peers
from fedgen.server.rounds.peer_clock import PeerClock
from fedgen.server.rounds.peer_merging import PeersAfterMerge, merge_inboxes
from fedgen.server.rounds.peer_statistics import mean_of, mean_row
from fedgen.server.rounds.peer_training import train_and_send
from fedgen.server.rounds.presence import PeerPresence, counted_participants
from fedgen.server.rounds.rejoin import Pulls, pull_models
from fedgen.server.rounds.rule_events import log_if_inboxes_exceed_f
from fedgen.server.rounds.star import log_resampled_attackers
from fedgen.server.rounds.training_metrics import average_training_metrics
from fedgen.server.store.checkpoint import RunState
from fedgen.topology.graph import Matrix
from fedgen.tracking.record import Metrics, RoundRecord, Traffic


class Gossip(Loop):
    """The loop of decentralised training: all peers train and merge in every round."""

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation = session.federation
        run_state = session.run_state
        round = run_state.round
        stopwatch = Stopwatch()

        # 1. Some peers are away, and others miss this round's work. Those that come back pull a neighbour's model.
        broadcast = federation.method.broadcast(run_state.state, round)
        everyone = federation.cohort(round, everyone=True)
        if broadcast.reduce != "aggregate":  # in gossip, only exchanges before round 0 do without the rule
            blocks = remove_absent_peers(everyone, federation.participants.find_away(round))
            log_resampled_attackers(session, blocks)
            return run_setup_exchange(session, broadcast, blocks, evaluate, stopwatch)
        simulated_clock = PeerClock(session)
        is_away, is_absent = simulated_clock.begin_round()
        blocks = remove_absent_peers(everyone, is_absent)
        log_resampled_attackers(session, blocks)
        presence = PeerPresence.of(session)
        broadcast, pulls = _refresh_returning_peers(session, broadcast, presence, is_away, is_absent)

        # 2. The present peers train and send. Attacks change what Byzantine peers send.
        trained = train_and_send(session, broadcast, blocks)
        stopwatch.lap("train")

        # 3. The network delivers this round's messages, and the late ones of the previous round.
        deliveries = deliver_messages(session, trained, is_absent, simulated_clock)
        simulated_clock.wait_for_pulls(pulls)
        messages, received = _add_late_messages(
            session, trained.sent, deliveries.received, is_absent, broadcast.start.device
        )
        log_if_inboxes_exceed_f(session, received, messages.senders)

        # 4. Every peer merges its inbox and runs `server_update`.
        merged = merge_inboxes(
            session,
            broadcast,
            blocks,
            own_models=trained.own_models,
            messages=messages,
            received=received,
            own_observations=None
            if trained.failed_count
            else trained.own_observations,  # failed peers merge without any
            public=trained.public_models(session),
        )
        transfers = deliveries.transfers
        is_skipped = _log_if_skipped(session, blocks, merged, transfers, is_absent)
        stopwatch.lap("aggregate")

        # 5. The new state is evaluated and committed.
        late = LateMessages.select(
            messages, deliveries.late_receivers, deliveries.late_senders, deliveries.late_weights
        )
        traffic = _count_traffic(session, messages, received.nnz, transfers, pulls)
        counts = MessageCounts(merged=received.nnz, traffic=traffic, transfers=transfers)
        record = finish_gossip_round(
            session,
            broadcast,
            trained,
            merged,
            message_counts=counts,
            in_flight=late.to_tensors(),
            is_away=is_away,
            presence=presence.after(round, is_away, trained.senders),
            evaluate=evaluate,
            stopwatch=stopwatch,
        )
        return simulated_clock.commit(replace(record, skipped=is_skipped))

    def check(self, federation: Federation) -> None:
        """Refuse an invalid graph too, and one in which a peer has fewer neighbours than the rule needs."""
        super().check(federation)
        network = federation.network
        network.weights(0)  # raises for an invalid graph
        if network.peers > 1:
            check_inbox_sizes(federation)
        check_diffusion(federation.experiment, network)

    def initial_state(self, federation: Federation) -> Tensors:
        """Create the states {name: [N, ...]} of all peers. Names in the method's `common` have one shared tensor."""
        peers = federation.experiment.data.clients
        state = dict(federation.method.initial_state(0))
        own_names = [name for name in state if name not in federation.common_state]
        for name in own_names:
            state[name] = state[name].repeat(peers, *[1] * state[name].ndim)  # one copy per peer
        if not federation.experiment.gossip.seed_agreement:
            for peer in range(1, peers):
                peer_state = federation.method.initial_state(peer)
                for name in own_names:
                    state[name][peer] = peer_state[name]
        return state

    def initial_handles(self, federation: Federation) -> Tensors:
        """Return the initial state for a cluster, without its values: each node builds the rows of its own peers."""
        peer_count = federation.experiment.data.clients
        if federation.experiment.gossip.seed_agreement:  # all start from the model of peer 0
            model_of_peer = np.zeros(peer_count, np.int64)
        else:
            model_of_peer = np.arange(peer_count)
        distinct_models = np.unique(model_of_peer).tolist()
        state = federation.method.initial_state(0)
        for name in state.keys() - federation.common_state:
            lazy_rows = [InitialTensor.of(federation, number, name, state[name]) for number in distinct_models]
            state[name] = Sharded.of_single_rows(lazy_rows, choices=model_of_peer)
        return state

    def adopt(self, federation: Federation, state: Tensors) -> Tensors:
        return shard_state(federation, state)

    def evaluate_committed(self, session: Session) -> Metrics:
        run_state = session.run_state
        state = run_state.state
        counted = counted_participants(session.federation, replace(run_state, round=run_state.round + 1))
        by_peer = evaluate_all_peers(session, state, counted) | run_method_evaluator_on_peers(session, state, ())
        return summarise_peers(session, state, by_peer, counted, ())

    def final_model(self, federation: Components, run_state: RunState) -> Tensor:
        """Return the mean model of the honest members."""
        models = federation.for_evaluation(run_state.state)["model"]
        return mean_of(models, counted_participants(federation, run_state)).to(models.dtype)

    def current_model(self, session: Session) -> Tensor:
        models = session.federation.for_evaluation(session.run_state.state)["model"]
        if not isinstance(models, Sharded):
            return super().current_model(session)
        counted = counted_participants(session.federation, session.run_state)
        return session.peer_storage.to_rows(models, counted).map(mean_row).collect()[0]


def _refresh_returning_peers(
    session: Session, broadcast: Broadcast, presence: PeerPresence, is_away: Array, is_absent: Array
) -> tuple[Broadcast, Pulls]:
    """Let the peers that are back pull a model. Return the broadcast from which all train, and the transfers."""
    run_state = session.run_state
    is_returning = presence.is_stale & ~is_absent
    can_answer = presence.find_members(is_away)
    state, pulls = pull_models(session.peer_storage, run_state.state, run_state.round, is_returning, can_answer)
    if is_returning.any():
        broadcast = broadcast_after_pulls(session, state, is_returning)
    return broadcast, pulls


def _add_late_messages(
    session: Session, messages: Messages, received: Matrix, is_absent: Array, device: torch.device
) -> tuple[Messages, Matrix]:
    """Extend this round's messages and their mixing weights by those that were late in the previous round."""
    stored = session.run_state.loop_state
    if not stored:
        return messages, received
    late = LateMessages.from_tensors(stored, device, session.federation.network, session.run_state.round - 1)
    return late.append_to(messages, received, is_absent)


def _log_if_skipped(
    session: Session, blocks: list[Tensor], merged: PeersAfterMerge, transfers: Transfers, is_absent: Array
) -> bool:
    """Return whether messages were sent to present peers and yet none could merge, and log such a round."""
    present_count = sum(len(block) for block in blocks)
    has_recipients = bool((~is_absent[transfers.receivers]).any())  # a round may be local by its graph, or by churn
    is_skipped = has_recipients and len(merged.alone) == present_count
    if is_skipped:
        session.journal.event("skipped", session.run_state.round, reason="no peer received enough messages to merge")
    return is_skipped


def broadcast_after_pulls(session: Session, state: Tensors, is_returning: Array) -> Broadcast:
    """Return the broadcast of a state in which the returning peers, bool[N], have refreshed their models."""
    broadcast = session.federation.method.broadcast(state, session.run_state.round)
    return replace(broadcast, returning=frozenset(np.flatnonzero(is_returning).tolist()))


def _count_traffic(session: Session, messages: Messages, arrived: int, transfers: Transfers, pulls: Pulls) -> Traffic:
    """Return the bytes of a synchronous round, in which so many messages have arrived."""
    if session.federation.experiment.compresses:
        arrived_bytes = int(transfers.sizes[transfers.arrives].sum())
    else:
        arrived_bytes = arrived * messages.models.shape[1] * messages.models.itemsize
    pulled_bytes = int(pulls.sizes.sum())
    return Traffic(up=int(transfers.sizes.sum()) + pulled_bytes, down=arrived_bytes + pulled_bytes)


def shard_state(federation: Federation, state: Tensors) -> Tensors:
    """Convert a state to the form for a cluster, in which the peers' rows may lie on different nodes."""
    return {name: value if name in federation.common_state else as_sharded(value) for name, value in state.items()}


def remove_absent_peers(blocks: list[Tensor], is_absent: Array) -> list[Tensor]:
    """Remove the absent peers, bool[N], from the blocks, and drop blocks that become empty."""
    remaining = [block[torch.from_numpy(~is_absent[block.numpy()])] for block in blocks]
    return [block for block in remaining if len(block)]


def run_setup_exchange(
    session: Session, broadcast: Broadcast, blocks: list[Tensor], evaluate: bool, stopwatch: Stopwatch
) -> RoundRecord:
    """Run an exchange before round 0. Its replies are flooded through the network, so all peers get the same ones."""
    federation = session.federation
    run_state = session.run_state
    outcome = exchange(session, replace(broadcast, start=broadcast.start[0]), blocks)
    stopwatch.lap("train")
    updated = federation.method.server_update(run_state.state, outcome.inbox, run_state.round)
    # The tensors stay on their devices, and only get the standard memory layout.
    state = {name: move_tensor(value, value.device) for name, value in updated.items()}
    if session.pool.remote:
        state = shard_state(federation, state)
    stopwatch.lap("aggregate")

    def measure(state: Tensors) -> tuple[Metrics, Tensors]:
        honest = honest_participants(federation, run_state.round)
        metrics = average_over_peers(
            session, evaluate_all_peers(session, state, honest, outcome.pending_states), honest
        )
        return metrics | evaluate_clients(session, state, outcome.pending_states), {}

    result = RoundResult(
        state=state,
        broadcast=broadcast,
        inbox=outcome.inbox,
        asked=torch.cat(blocks),
        reports=outcome.reports,
        counts=outcome.counts,
        metrics=average_training_metrics(session, outcome.reports, weighted=True),
        commit=outcome.commit,
    )
    # Every reply crosses every edge once.
    reply_bytes = broadcast.reply_layout.size * broadcast.reply_layout.dtype.itemsize
    replies = outcome.counts["admitted"] + outcome.counts["rejected"]
    messages = replies * federation.network.graph(0).in_weights.nnz
    traffic = Traffic(up=reply_bytes * messages, down=reply_bytes * messages)
    record = finish_round(session, result, measure, stopwatch, is_due=evaluate, bytes=traffic, messages=messages)
    simulated_clock = PeerClock(session)
    simulated_clock.wait_for_setup(reply_bytes * replies)
    return simulated_clock.commit(record)
