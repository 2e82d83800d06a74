"""Asynchronous gossip in virtual time: training takes several ticks, and a peer merges when its inbox is full.

A tick is a round of the run. `tick_state.py` holds what is in flight between two ticks.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.peers import Messages
from fedgen.clients.sharded import Sharded, columns
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.machine.libraries import sparse
from fedgen.parameters import Array
from fedgen.server.rounds.gossip import (
    Gossip,
    MessageCounts,
    count_awaited_messages,
    finish_gossip_round,
    run_setup_exchange,
)
from fedgen.server.rounds.links import Links
from fedgen.server.rounds.loop import Session, Stopwatch
from fedgen.server.rounds.measures import note_inboxes
from fedgen.server.rounds.peer_clock import PeerClock
from fedgen.server.rounds.peer_merging import merge_inboxes
from fedgen.server.rounds.peer_training import PeersAfterTraining, train_and_send
from fedgen.server.rounds.rejoin import pull_models, returning
from fedgen.server.rounds.star import log_resampled_attackers
from fedgen.server.rounds.tick_state import (
    ARRIVAL,
    MESSAGE,
    NO_MESSAGE,
    RECEIVER,
    SENDER,
    SENT,
    TickState,
    make_zero_table,
)
from fedgen.topology.graph import Matrix, entries
from fedgen.tracking.record import RoundRecord


class VirtualTime(Gossip):
    """The loop of gossip peers that work at different speeds."""

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation = session.federation
        run_state = session.run_state
        tick = run_state.round
        stopwatch = Stopwatch()

        # 1. Peers that come back pull a neighbour's model. Absent ones take no part.
        simulated_clock = PeerClock(session)
        absent = simulated_clock.begin_tick(federation.network.find_absent(tick))
        broadcast = federation.method.broadcast(pull_models(session.peer_storage, run_state.state, tick), tick)
        if broadcast.reduce != "aggregate":
            return run_setup_exchange(session, broadcast, federation.cohort(tick, everyone=True), evaluate, stopwatch)
        if run_state.loop_state:
            state = TickState.from_tensors(run_state.loop_state, broadcast.start.device)
        else:
            state = _create_tick_state(federation, broadcast)
        state = state.reset_changes(returning(federation, tick))
        log_resampled_attackers(session, federation.cohort(tick, everyone=True))

        # 2. Peers whose training ends in this tick train and send.
        ready = np.flatnonzero((state.due <= tick) & ~absent)
        blocks = _split_into_blocks(federation, simulated_clock.remove_dropouts(ready))
        trained = train_and_send(session, broadcast, blocks, state.changed, raise_if_all_fail=False)
        state, links = _send_messages(session, state, trained, ready)
        stopwatch.lap("train")

        # 3. Messages arrive. Peers with a full inbox merge it and run `server_update`.
        state = state.deliver(tick, absent)
        arrived = int((state.deliveries[:, ARRIVAL] == tick).sum())
        weights = federation.network.weights(tick)
        receivers, indices = state.find_full_inboxes(tick, _count_needed_messages(federation, weights, absent), weights)
        deliveries = state.deliveries[indices]
        received = _weigh_deliveries(federation, deliveries, weights, len(state.messages.senders), tick)
        note_inboxes(session, received, state.messages.senders)
        public = trained.public_models(session) if len(receivers) else None
        blocks = _split_into_blocks(federation, receivers)
        merged = merge_inboxes(session, broadcast, blocks, trained.own, state.messages, received, public=public)
        stopwatch.lap("aggregate")

        # 4. The new state is evaluated and committed.
        counts = MessageCounts(sent=len(links.senders), arrived=arrived, merged=len(deliveries), links=links)
        loop_state = state.remove_deliveries(indices).reset_changes(receivers).to_tensors()
        record = finish_gossip_round(
            session,
            broadcast,
            trained,
            merged,
            message_counts=counts,
            in_flight=loop_state,
            is_away=absent,
            evaluate=evaluate,
            stopwatch=stopwatch,
        )
        staleness = float((tick - deliveries[:, SENT]).mean()) if len(deliveries) else None
        return simulated_clock.commit(replace(record, staleness=staleness, merged=len(receivers) - len(merged.alone)))


def _create_tick_state(federation: Federation, broadcast: Broadcast) -> TickState:
    peers, model_size = broadcast.start.shape
    layout = federation.sent_layout(broadcast.reply_layout)
    no_models = broadcast.start.new_empty(0, layout.size, dtype=layout.dtype)
    trainings = np.zeros(peers, np.int64)
    return TickState(
        due=_draw_durations(federation, np.arange(peers), trainings),
        trained=trainings,
        latest=np.full(peers, NO_MESSAGE),
        deliveries=np.empty((0, 5), np.int64),
        messages=Messages(models=no_models, senders=np.empty(0, np.int64), weights=np.empty(0), seen={}),
        changed=make_zero_table(broadcast.start, peers, layout.size - model_size),
    )


def _draw_durations(federation: Federation, peers: Array, trainings: Array) -> Array:
    """Return the ticks int64[k] of the next training of peers[k], given how often each has trained."""
    settings = federation.experiment.virtual_time
    shortest, longest = settings.training_ticks
    durations = np.empty(len(peers), np.int64)
    for count in np.unique(trainings):
        has_count = trainings == count
        words = federation.streams.words("duration", int(count), torch.from_numpy(peers[has_count]), 1)
        durations[has_count] = shortest + words[:, 0].astype(np.int64) % (longest - shortest + 1)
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
    words = federation.streams.words(f"delay.{leg}", tick, torch.from_numpy(edge_numbers), 1)
    return shortest + words[:, 0].astype(np.int64) % (longest - shortest + 1)


def _send_messages(
    session: Session, state: TickState, trained: PeersAfterTraining, ready: Array
) -> tuple[TickState, Links]:
    """Let the `ready` peers push and pull models. Return the new state and all messages, including lost ones."""
    federation = session.federation
    network = federation.network
    tick = session.run_state.round
    protocol = federation.experiment.gossip.protocol
    active = np.setdiff1d(ready, trained.silent)
    new_messages = trained.sent.select(active)
    newest = state.latest.copy()
    newest[active] = len(state.messages.senders) + np.arange(len(active))

    # A push takes an active peer's new message to a neighbour. A pull fetches the neighbour's last message.
    edges = network.graph(tick).in_weights.tocoo()  # rows are receivers, and columns senders
    pushes = np.flatnonzero(np.isin(edges.col, active) & (protocol != "pull"))
    pulls = np.flatnonzero(np.isin(edges.row, active) & (state.latest[edges.col] != NO_MESSAGE) & (protocol != "push"))
    used_edges = np.concatenate([pushes, pulls])
    receivers = edges.row[used_edges].astype(np.int64)
    senders = edges.col[used_edges].astype(np.int64)
    links = Links.of(session, trained, receivers, senders, ~network.draw_lost(tick, receivers, senders))
    is_pull = np.arange(len(used_edges)) >= len(pushes)
    pushed = _schedule_deliveries(federation, tick, links, ~is_pull, newest, legs=1)
    pulled = _schedule_deliveries(federation, tick, links, is_pull, state.latest, legs=2)  # request and answer

    # The ready peers begin their next training.
    trainings = state.trained.copy()
    trainings[ready] += 1
    due = state.due.copy()
    due[ready] = tick + _draw_durations(federation, ready, trainings[ready])
    message_size = trained.own.shape[1]
    changed = columns(trained.own, message_size - state.changed.shape[1], message_size)
    new_state = TickState(
        due=due,
        trained=trainings,
        latest=np.full_like(newest, NO_MESSAGE) if protocol == "push" else newest,
        deliveries=np.concatenate([state.deliveries, pushed, pulled]),
        messages=state.messages + new_messages,
        changed=changed if isinstance(changed, Sharded) else changed.clone(),
    )
    return new_state, links


def _schedule_deliveries(
    federation: Federation, tick: int, links: Links, selected: Array, message_of_peer: Array, legs: int
) -> Array:
    """Return the deliveries int64[l, 5] of the selected links, bool[e], without the lost messages."""
    network = federation.network
    is_delivered = selected & links.arrive
    receivers = links.receivers[is_delivered]
    senders = links.senders[is_delivered]
    edge_numbers = receivers * network.peers + senders
    arrival = tick + sum(_draw_delays(federation, tick, edge_numbers, leg) for leg in range(legs))
    if federation.experiment.timed:
        transfer_s = federation.devices.transfer_s(links.receivers, links.senders, links.sizes)
        arrival += _convert_to_ticks(federation, transfer_s[is_delivered])
    # A late message is further delayed by the longest training, after which its receiver has merged.
    _, longest_training = federation.experiment.virtual_time.training_ticks
    arrival += np.where(network.draw_late(tick, receivers, senders), longest_training, 0)
    sent = np.full(len(receivers), tick)
    return np.stack([arrival, receivers, senders, sent, message_of_peer[senders]], axis=1)


def _count_needed_messages(federation: Federation, weights: Matrix, absent: Array) -> Array:
    """Return how many deliveries int64[N] fill each inbox: a share of the present neighbours."""
    present_neighbours = np.asarray((weights > 0).astype(np.float64) @ (~absent).astype(np.float64))
    needed = np.maximum(1, count_awaited_messages(federation, present_neighbours))
    return np.where(absent, np.iinfo(np.int64).max, needed)  # an absent peer's inbox is never full


def _weigh_deliveries(federation: Federation, deliveries: Array, weights: Matrix, messages: int, tick: int) -> Matrix:
    """Return the mixing weights CSR [N, m] of the deliveries, which are w (1 + t)^-age_decay after t ticks.

    Source: C. Xie, S. Koyejo, I. Gupta, Asynchronous federated optimization, arXiv 1903.03934 (2019), section 5.2.
    """
    values = entries(weights, deliveries[:, RECEIVER], deliveries[:, SENDER])
    values = values * (1.0 + tick - deliveries[:, SENT]) ** -federation.experiment.virtual_time.age_decay
    coordinates = (deliveries[:, RECEIVER], deliveries[:, MESSAGE])
    received = sparse.csr_array((values, coordinates), shape=(weights.shape[0], messages))
    received.sort_indices()
    return received


def _split_into_blocks(federation: Federation, peers: Array) -> list[Tensor]:
    block_size = federation.experiment.training.block
    assert isinstance(block_size, int)
    return [block for block in torch.from_numpy(peers).split(block_size) if len(block)]
