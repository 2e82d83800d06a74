"""Asynchronous gossip in virtual time: training takes several ticks, and a peer merges when its inbox is full.

A tick is a round of the run. `tick_state.py` holds what is in flight between two ticks.

Messages queue on their links (`link_queues.py`). A peer trains while its messages are transferred, but sends the next
ones only after that. A queue therefore holds at most one batch of messages from each peer.

A *delivery* is one message on its way to one receiver. Peers fetch models in two cases: a peer that returns after an
absence *refreshes* its model from its neighbours (`rejoin.py`), and with `gossip.protocol`, a peer that has trained may
*pull* its neighbours' last messages as well as *push* its own.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.peers import Messages
from fedgen.clients.sharded import Sharded, select_columns
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.machine.libraries import sparse
from fedgen.parameters import Array
from fedgen.server.rounds.gossip import Gossip, broadcast_after_pulls, run_setup_exchange
from fedgen.server.rounds.gossip_finish import MessageCounts, finish_gossip_round
from fedgen.server.rounds.link_queues import LinkQueues
from fedgen.server.rounds.links import Transfers
from fedgen.server.rounds.loop import Session, Stopwatch
from fedgen.server.rounds.peer_clock import PeerClock
from fedgen.server.rounds.peer_merging import merge_inboxes
from fedgen.server.rounds.peer_training import PeersAfterTraining, train_and_send
from fedgen.server.rounds.presence import PeerPresence
from fedgen.server.rounds.rejoin import Pulls, pull_models
from fedgen.server.rounds.rule_events import log_if_inboxes_exceed_f
from fedgen.server.rounds.star import log_resampled_attackers
from fedgen.server.rounds.tick_state import (
    MESSAGE,
    NO_MESSAGE,
    RECEIVER,
    SENT,
    TickState,
    make_zero_table,
    upgrade_tick_state,
)
from fedgen.topology.graph import Matrix
from fedgen.topology.network import count_awaited_messages
from fedgen.tracking.record import RoundRecord, Traffic


class VirtualTime(Gossip):
    """The loop of gossip peers that work at different speeds."""

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation = session.federation
        run_state = session.run_state
        tick = run_state.round
        stopwatch = Stopwatch()

        broadcast = federation.method.broadcast(run_state.state, tick)
        if broadcast.reduce != "aggregate":
            return run_setup_exchange(session, broadcast, federation.cohort(tick, everyone=True), evaluate, stopwatch)
        tick_state = _load_tick_state(session, broadcast)
        queues = LinkQueues.from_tensors(run_state.loop_state, federation.network.peers)
        queues.advance(federation.experiment.virtual_time.tick_s or 1.0)

        # 1. Peers that come back pull a neighbour's model, and stay absent until it has arrived.
        simulated_clock = PeerClock(session)
        is_away = simulated_clock.begin_tick()
        presence = PeerPresence.of(session)
        is_refreshing = presence.is_stale & ~is_away & (queues.refresh_tick < tick)
        can_answer = presence.find_members(is_away)
        peer_state, refreshes = pull_models(session.peer_storage, run_state.state, tick, is_refreshing, can_answer)
        _enqueue_refreshes(federation, tick, queues, refreshes)
        is_absent = is_away | (queues.refresh_tick > tick)
        is_returning = presence.is_stale & ~is_absent
        if (is_refreshing | is_returning).any():
            broadcast = broadcast_after_pulls(session, peer_state, is_returning)
        tick_state = tick_state.reset_changes(np.flatnonzero(is_returning))
        log_resampled_attackers(session, federation.cohort(tick, everyone=True))

        # 2. Peers whose training ends in this tick train and send.
        ready = np.flatnonzero((tick_state.due <= tick) & ~is_absent)
        finishing = simulated_clock.remove_dropouts(ready)
        blocks = _split_into_blocks(federation, finishing)
        trained = train_and_send(session, broadcast, blocks, tick_state.changed, raise_if_all_fail=False)
        tick_state = tick_state.mark_silent(finishing, trained.silent_peers)
        tick_state, transfers = _send_messages(session, tick_state, queues, trained, ready, is_absent)
        stopwatch.lap("train")

        # 3. Messages arrive. Peers with a full inbox merge it and run `server_update`.
        refreshed_bytes = int(queues.refresh_bytes[(queues.refresh_tick == tick) & ~is_absent].sum())
        traffic = Traffic(
            up=int(transfers.sizes.sum() + refreshes.sizes.sum()),
            down=tick_state.count_arriving_bytes(tick, is_absent) + refreshed_bytes,
        )
        tick_state = tick_state.deliver(tick, is_absent)
        needed = _count_needed_messages(federation, tick, is_sending=~is_absent & ~tick_state.is_silent)
        receivers, indices = tick_state.find_full_inboxes(tick, needed)
        deliveries = tick_state.deliveries[indices]
        weights = tick_state.mixing_weights[indices]
        received = _weigh_deliveries(federation, deliveries, weights, len(tick_state.messages.senders), tick)
        log_if_inboxes_exceed_f(session, received, tick_state.messages.senders)
        public = trained.public_models(session) if len(receivers) else None
        blocks = _split_into_blocks(federation, receivers)
        merged = merge_inboxes(
            session, broadcast, blocks, trained.own_models, tick_state.messages, received, public=public
        )
        stopwatch.lap("aggregate")

        # 4. The new state is evaluated and committed.
        counts = MessageCounts(merged=len(deliveries), traffic=traffic, transfers=transfers)
        loop_state = tick_state.remove_deliveries(indices).reset_changes(receivers).to_tensors() | queues.to_tensors()
        record = finish_gossip_round(
            session,
            broadcast,
            trained,
            merged,
            message_counts=counts,
            in_flight=loop_state,
            is_away=is_absent,
            presence=presence.after(tick, is_absent, trained.senders, is_returning),
            evaluate=evaluate,
            stopwatch=stopwatch,
        )
        staleness = float((tick - deliveries[:, SENT]).mean()) if len(deliveries) else None
        return simulated_clock.commit(replace(record, staleness=staleness, merged=len(receivers) - len(merged.alone)))


def _load_tick_state(session: Session, broadcast: Broadcast) -> TickState:
    """Return the state after the previous tick, or create that before the first."""
    federation = session.federation
    stored = session.run_state.loop_state
    if stored:
        return TickState.from_tensors(upgrade_tick_state(stored, federation), broadcast.start.device)
    peers, model_size = broadcast.start.shape
    layout = federation.sent_layout(broadcast.reply_layout)
    no_models = broadcast.start.new_empty(0, layout.size, dtype=layout.dtype)
    training_counts = np.zeros(peers, np.int64)
    return TickState(
        due=_draw_durations(federation, np.arange(peers), training_counts),
        trained=training_counts,
        latest=np.full(peers, NO_MESSAGE),
        is_silent=np.zeros(peers, bool),
        deliveries=np.empty((0, 6), np.int64),
        mixing_weights=np.empty(0),
        messages=Messages(models=no_models, senders=np.empty(0, np.int64), weights=np.empty(0), observations={}),
        changed=make_zero_table(broadcast.start, peers, layout.size - model_size),
    )


def _draw_durations(federation: Federation, peers: Array, training_counts: Array) -> Array:
    """Return the ticks int64[k] of the next training of peers[k], given how often each has trained."""
    settings = federation.experiment.virtual_time
    shortest, longest = settings.training_ticks
    durations = np.empty(len(peers), np.int64)
    for count in np.unique(training_counts):
        has_count = training_counts == count
        random_integers = federation.streams.words("duration", int(count), torch.from_numpy(peers[has_count]), 1)
        durations[has_count] = shortest + random_integers[:, 0].astype(np.int64) % (longest - shortest + 1)
    if federation.devices.has_speeds:
        durations = _convert_to_ticks(federation, federation.devices.training_s[peers]).clip(min=1)
    is_straggler = federation.participants.stragglers.numpy()[peers]
    durations[is_straggler] = np.ceil(durations[is_straggler] * settings.slowdown)
    return durations


def _convert_to_ticks(federation: Federation, seconds: Array) -> Array:
    tick_s = federation.experiment.virtual_time.tick_s or 1.0
    return np.floor(seconds / tick_s + 0.5).clip(max=2**60).astype(np.int64)


def _draw_delays(federation: Federation, tick: int, edge_numbers: Array, leg: int) -> Array:
    """Return the ticks int64[e] that one leg of a message's way takes on each edge."""
    shortest, longest = federation.experiment.virtual_time.delay
    random_integers = federation.streams.words(f"delay.{leg}", tick, torch.from_numpy(edge_numbers), 1)
    return shortest + random_integers[:, 0].astype(np.int64) % (longest - shortest + 1)


def _enqueue_refreshes(federation: Federation, tick: int, queues: LinkQueues, refreshes: Pulls) -> None:
    """Put the models that returning peers pull on the links, and note when each peer has all of its own."""
    arrival_s, _ = queues.enqueue(federation.devices, refreshes.receivers, refreshes.senders, refreshes.sizes)
    np.maximum.at(queues.refresh_tick, refreshes.receivers, tick + _convert_to_ticks(federation, arrival_s))
    queues.refresh_bytes[refreshes.receivers] = 0
    np.add.at(queues.refresh_bytes, refreshes.receivers, refreshes.sizes)


def _send_messages(
    session: Session, state: TickState, queues: LinkQueues, trained: PeersAfterTraining, ready: Array, absent: Array
) -> tuple[TickState, Transfers]:
    """Let the `ready` peers push and pull models. Return the new state and all messages, including lost ones."""
    federation = session.federation
    network = federation.network
    tick = session.run_state.round
    protocol = federation.experiment.gossip.protocol
    sending_peers = np.setdiff1d(ready, trained.silent_peers)
    new_messages = trained.sent.select(sending_peers)
    previous_message = np.where(absent, NO_MESSAGE, state.latest)  # an absent peer answers no request
    newest_message = previous_message.copy()
    newest_message[sending_peers] = len(state.messages.senders) + np.arange(len(sending_peers))

    # A push takes an active peer's new message to a neighbour. A pull fetches the neighbour's last message.
    edges = network.weights(tick).tocoo()  # rows are receivers, and columns senders
    pushes = np.flatnonzero(np.isin(edges.col, sending_peers) & (protocol != "pull"))
    pulls = np.flatnonzero(
        np.isin(edges.row, sending_peers) & (previous_message[edges.col] != NO_MESSAGE) & (protocol != "push")
    )
    used_edges = np.concatenate([pushes, pulls])
    receivers = edges.row[used_edges].astype(np.int64)
    senders = edges.col[used_edges].astype(np.int64)
    transfers = Transfers.of(session, trained, receivers, senders, ~network.draw_lost(tick, receivers, senders))
    is_pull = np.arange(len(used_edges)) >= len(pushes)
    arrival_s, busy_s = queues.enqueue(federation.devices, receivers, senders, transfers.sizes)
    arrival = tick + _convert_to_ticks(federation, arrival_s) + _draw_total_delays(federation, tick, transfers, is_pull)
    message_indices = np.where(is_pull, previous_message[senders], newest_message[senders])
    deliveries = np.column_stack(
        [arrival, receivers, senders, np.full_like(arrival, tick), message_indices, transfers.sizes]
    )

    # The ready peers begin their next training, whose result waits for the transfers that they have just started.
    training_counts = state.trained.copy()
    training_counts[ready] += 1
    due = state.due.copy()
    due[ready] = tick + _draw_durations(federation, ready, training_counts[ready])
    np.maximum.at(due, np.where(is_pull, receivers, senders), tick + _convert_to_ticks(federation, busy_s))
    message_size = trained.own_models.shape[1]
    update_size = state.changed.shape[1]  # for some rules, a message ends with the peer's local update
    changed = select_columns(trained.own_models, message_size - update_size, message_size)
    new_state = TickState(
        due=due,
        trained=training_counts,
        latest=np.full_like(newest_message, NO_MESSAGE) if protocol == "push" else newest_message,
        is_silent=state.is_silent,
        deliveries=np.concatenate([state.deliveries, deliveries[transfers.arrives]]),
        mixing_weights=np.concatenate([state.mixing_weights, edges.data[used_edges][transfers.arrives]]),
        messages=state.messages + new_messages,
        changed=changed if isinstance(changed, Sharded) else changed.clone(),
    )
    return new_state, transfers


def _draw_total_delays(federation: Federation, tick: int, transfers: Transfers, is_pull: Array) -> Array:
    """Return the ticks int64[e] that each message takes besides its transfer. A pull has a request and an answer."""
    network = federation.network
    edge_numbers = transfers.receivers * network.peers + transfers.senders
    delays = _draw_delays(federation, tick, edge_numbers, leg=0)
    delays[is_pull] += _draw_delays(federation, tick, edge_numbers[is_pull], leg=1)
    # A late message is further delayed by the longest training, after which its receiver has merged.
    _, longest_training = federation.experiment.virtual_time.training_ticks
    delays[network.draw_late(tick, transfers.receivers, transfers.senders)] += longest_training
    return delays


def _count_needed_messages(federation: Federation, tick: int, is_sending: Array) -> Array:
    """Return how many deliveries int64[N] fill each inbox: a share of the neighbours in is_sending bool[N]."""
    network = federation.network
    neighbours = np.asarray(network.graph(tick).in_weights @ is_sending.astype(np.float64))
    # On a changing graph, a peer with too few neighbours for the rule waits for those of later ticks.
    fewest = 1 if network.static else federation.quorum(rows=0).needed
    return count_awaited_messages(federation.experiment, neighbours).clip(min=fewest)


def _weigh_deliveries(federation: Federation, deliveries: Array, weights: Array, messages: int, tick: int) -> Matrix:
    """Return the mixing weights CSR [N, m] of the deliveries, which are w (1 + t)^-age_decay after t ticks.

    Source: C. Xie, S. Koyejo, I. Gupta, Asynchronous federated optimization, arXiv 1903.03934 (2019), section 5.2.
    """
    values = weights * (1.0 + tick - deliveries[:, SENT]) ** -federation.experiment.virtual_time.age_decay
    coordinates = (deliveries[:, RECEIVER], deliveries[:, MESSAGE])
    received = sparse.csr_array((values, coordinates), shape=(federation.network.peers, messages))
    received.sort_indices()
    return received


def _split_into_blocks(federation: Federation, peers: Array) -> list[Tensor]:
    block_size = federation.experiment.training.block
    assert isinstance(block_size, int)
    return [block for block in torch.from_numpy(peers).split(block_size) if len(block)]
