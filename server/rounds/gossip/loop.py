"""Synchronous gossip: in each round, every peer trains, sends its model to its neighbours, and merges theirs.

The state of all N peers is stacked, so `state["model"]` is [N, d]. Who receives what is in `inbox_weights`, a sparse
matrix of mixing weights with a row per receiver and a column per message.

A peer is *away* if it has left the network or is offline. When it returns, it *refreshes* its outdated model from its
neighbours. A peer is *absent* from a round if it is away, drops out or misses the deadline.
"""

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.gossip.training import Messages
from fedgen.clients.remote_tensors import InitialTensor
from fedgen.clients.sharded_tables import Sharded
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.federation.defaults.exact_diffusion import check_diffusion
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.exchange.rule_events import log_if_inboxes_exceed_f, log_resampled_attackers
from fedgen.server.rounds.gossip.deliveries import deliver_messages
from fedgen.server.rounds.gossip.finish import MessageCounts, evaluate_gossip_state, finish_gossip_round
from fedgen.server.rounds.gossip.inbox_sizes import check_inbox_sizes
from fedgen.server.rounds.gossip.late_messages import LateMessages
from fedgen.server.rounds.gossip.message_bytes import Transfers
from fedgen.server.rounds.gossip.peer_clock import PeerClock
from fedgen.server.rounds.gossip.peer_merging import PeersAfterMerge, merge_inboxes
from fedgen.server.rounds.gossip.peer_statistics import mean_of, mean_row
from fedgen.server.rounds.gossip.peer_training import train_and_send
from fedgen.server.rounds.gossip.rejoin import Refreshes, refresh_models
from fedgen.server.rounds.gossip.setup import run_setup_exchange, shard_state
from fedgen.server.rounds.loop import Loop, Stopwatch
from fedgen.server.rounds.presence import PeerPresence, counted_after_round, counted_participants
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import Metrics, RoundRecord, Traffic


class Gossip(Loop):
    """The loop of decentralised training: all peers train and merge in every round."""

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation = session.federation
        run_state = session.run_state
        round = run_state.round
        stopwatch = Stopwatch()

        broadcast = federation.method.broadcast(run_state.state, round)
        everyone = federation.cohort(round, everyone=True)
        is_setup = broadcast.reduce != "aggregate"  # in gossip, only exchanges before round 0 do without the rule
        if is_setup:
            blocks = remove_absent_peers(everyone, federation.participants.find_away(round))
            log_resampled_attackers(session, blocks)
            return run_setup_exchange(session, broadcast, blocks, evaluate, stopwatch)

        # 1. Some peers are absent. Those that return refresh their models.
        simulated_clock = PeerClock(session)
        is_away, is_absent = simulated_clock.begin_round()
        blocks = remove_absent_peers(everyone, is_absent)
        log_resampled_attackers(session, blocks)
        presence = PeerPresence.of(session)
        broadcast, refreshes = _refresh_returning_peers(session, broadcast, presence, is_away, is_absent)

        # 2. The present peers train and send. Attacks change what Byzantine peers send.
        trained = train_and_send(session, broadcast, blocks)
        stopwatch.lap("train")

        # 3. The network delivers this round's messages, and the late ones of the previous round.
        deliveries = deliver_messages(session, trained, is_absent, simulated_clock)
        simulated_clock.wait_for_refreshes(refreshes)
        messages, inbox_weights = _add_late_messages(
            session, trained.sent, deliveries.inbox_weights, is_absent, broadcast.start.device
        )
        log_if_inboxes_exceed_f(session, inbox_weights, messages.senders)

        # 4. Every peer merges its inbox and runs `server_update`.
        # Training has measured the models' norms, except those of failed peers. If any are missing, all are measured.
        known_norms = None if trained.failed_count else trained.own_observations
        merged = merge_inboxes(
            session,
            broadcast,
            blocks,
            own_models=trained.own_models,
            messages=messages,
            inbox_weights=inbox_weights,
            own_observations=known_norms,
            public_copies=trained.public_copies(session),
        )
        transfers = deliveries.transfers
        is_skipped = _log_if_skipped(session, blocks, merged, transfers, is_absent)
        stopwatch.lap("aggregate")

        # 5. The new state is evaluated and committed.
        late = LateMessages.select(
            messages, deliveries.late_receivers, deliveries.late_senders, deliveries.late_weights
        )
        arrived_count = inbox_weights.nnz
        traffic = _count_traffic(session, messages, arrived_count, transfers, refreshes)
        counts = MessageCounts(merged=arrived_count, traffic=traffic, transfers=transfers)
        record = finish_gossip_round(
            session,
            broadcast,
            trained,
            merged,
            message_counts=counts,
            in_flight=late.to_tensors(),
            is_absent=is_away,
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
        check_diffusion(federation.experiment, network)  # the method `exact_diffusion` needs a suitable graph

    def initial_state(self, federation: Federation) -> Tensors:
        """Create the states {name: [N, ...]} of all peers. A tensor in `common_state` is stored once for all."""
        peers = federation.experiment.data.clients
        state = dict(federation.method.initial_state(0))
        per_peer_names = [name for name in state if name not in federation.common_state]
        for name in per_peer_names:
            repeats = [peers] + [1] * state[name].ndim  # a new first dimension, with one copy per peer
            state[name] = state[name].repeat(repeats)
        if not federation.experiment.gossip.seed_agreement:  # each peer draws its own initial model
            for peer in range(1, peers):
                peer_state = federation.method.initial_state(peer)
                for name in per_peer_names:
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
        counted = counted_after_round(session.federation, run_state.schedule, run_state.round)
        metrics, _ = evaluate_gossip_state(session, run_state.state, counted, pending_states=())
        return metrics

    def final_model(self, federation: Components, run_state: RunState) -> Tensor:
        """Return the mean model of the honest peers that have trained and are up to date."""
        models = federation.for_evaluation(run_state.state)["model"]
        return mean_of(models, counted_participants(federation, run_state)).to(models.dtype)

    def current_model(self, session: Session) -> Tensor:
        """Return `final_model`. On a cluster, the workers compute it, so that the models stay on their nodes."""
        models = session.federation.for_evaluation(session.run_state.state)["model"]
        if not isinstance(models, Sharded):
            return super().current_model(session)
        counted = counted_participants(session.federation, session.run_state)
        return session.peer_storage.to_rows(models, counted).map(mean_row).collect()[0]


def _refresh_returning_peers(
    session: Session, broadcast: Broadcast, presence: PeerPresence, is_away: Array, is_absent: Array
) -> tuple[Broadcast, Refreshes]:
    """Return the broadcast from which all peers train after the refreshes, and the transfers that these take."""
    run_state = session.run_state
    is_returning = presence.is_outdated & ~is_absent
    can_answer = presence.find_members(is_away)  # the peers that have trained and are up to date
    state, refreshes = refresh_models(session.peer_storage, run_state.state, run_state.round, is_returning, can_answer)
    if is_returning.any():
        broadcast = broadcast_after_refreshes(session, state, is_returning)
    return broadcast, refreshes


def _add_late_messages(
    session: Session, messages: Messages, inbox_weights: Matrix, is_absent: Array, device: torch.device
) -> tuple[Messages, Matrix]:
    """Extend this round's messages and their mixing weights by those that were late in the previous round."""
    stored = session.run_state.loop_state
    if not stored:
        return messages, inbox_weights
    return LateMessages.from_tensors(stored, device).append_to(messages, inbox_weights, is_absent)


def _log_if_skipped(
    session: Session, blocks: list[Tensor], merged: PeersAfterMerge, transfers: Transfers, is_absent: Array
) -> bool:
    """Return whether messages were sent to present peers and yet none could merge, and log such a round."""
    present_count = sum(len(block) for block in blocks)
    has_recipients = bool((~is_absent[transfers.receivers]).any())
    has_nobody_merged = len(merged.alone) == present_count
    is_skipped = has_recipients and has_nobody_merged
    if is_skipped:
        session.journal.event("skipped", session.run_state.round, reason="no peer received enough messages to merge")
    return is_skipped


def broadcast_after_refreshes(session: Session, state: Tensors, is_returning: Array) -> Broadcast:
    """Return the broadcast of a state in which the returning peers, bool[N], have refreshed their models."""
    broadcast = session.federation.method.broadcast(state, session.run_state.round)
    return replace(broadcast, returning=frozenset(np.flatnonzero(is_returning).tolist()))


def _count_traffic(
    session: Session, messages: Messages, arrived_count: int, transfers: Transfers, refreshes: Refreshes
) -> Traffic:
    """Return the bytes of a synchronous round, in which so many messages have arrived."""
    if session.federation.experiment.compresses:
        arrived_bytes = int(transfers.sizes[transfers.arrives].sum())
    else:
        arrived_bytes = arrived_count * messages.models.shape[1] * messages.models.itemsize
    refreshed_bytes = int(refreshes.sizes.sum())
    return Traffic(up=int(transfers.sizes.sum()) + refreshed_bytes, down=arrived_bytes + refreshed_bytes)


def remove_absent_peers(blocks: list[Tensor], is_absent: Array) -> list[Tensor]:
    """Remove the absent peers, bool[N], from the blocks, and drop blocks that become empty."""
    remaining = [block[torch.from_numpy(~is_absent[block.numpy()])] for block in blocks]
    return [block for block in remaining if len(block)]
