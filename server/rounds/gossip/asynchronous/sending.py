"""Sends the messages of one tick of asynchronous gossip among N peers.

Depending on `gossip.protocol`, a peer that has trained *pushes* its new model to its neighbours, *pulls* their previous
messages, or does both. A peer that pushes to three neighbours makes one *message*, which is its model, and three
*transfers*, which occupy the links and count as traffic. Each transfer that is not lost becomes a *delivery*: a row of
`TickState.deliveries`, which says when the receiver gets which message.

A peer trains while its messages are transferred, but sends the next ones only after that. The queue of a link therefore
holds at most one batch of messages from each peer.
"""

from dataclasses import dataclass

import numpy as np
from torch import Tensor

from fedgen.clients.sharded_tables import Sharded, select_columns
from fedgen.federation import Federation
from fedgen.parameters import Array
from fedgen.server.rounds.gossip.asynchronous.durations import (
    draw_message_delays,
    draw_training_ticks,
    seconds_to_ticks,
)
from fedgen.server.rounds.gossip.asynchronous.link_queues import LinkQueues
from fedgen.server.rounds.gossip.asynchronous.state import NO_MESSAGE, TickState
from fedgen.server.rounds.gossip.message_bytes import Transfers
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining
from fedgen.server.rounds.session import Session


def send_messages(
    session: Session,
    state: TickState,
    queues: LinkQueues,
    trained: PeersAfterTraining,
    due_peers: Array,
    is_absent: Array,
) -> tuple[TickState, Transfers]:
    """Let the peers whose training ends in this tick push and pull models, and begin their next training.

    Return the new state and all transfers, including lost ones. The transfers are also added to `queues`.
    """
    federation = session.federation
    network = federation.network
    tick = session.run_state.round
    protocol = federation.experiment.gossip.protocol

    # 1. The new messages will be appended to `state.messages`. Each peer has two indices into that list: a pull gets
    # the message at `previous_index`, from before this tick, and a push carries that at `newest_index`.
    successful_peers = np.setdiff1d(due_peers, trained.non_senders)
    new_messages = trained.sent.select(successful_peers)
    previous_index = np.where(is_absent, NO_MESSAGE, state.latest_messages)  # an absent peer answers no pull
    newest_index = previous_index.copy()
    newest_index[successful_peers] = len(state.messages.senders) + np.arange(len(successful_peers))

    # 2. The pushes and pulls queue on the links. Those that are not lost become deliveries.
    edges = _choose_edges(federation, tick, successful_peers, has_message=previous_index != NO_MESSAGE)
    receivers = edges.receivers
    senders = edges.senders
    transfers = Transfers.of(session, trained, receivers, senders, arrives=~network.draw_lost(tick, receivers, senders))
    arrival_s, links_busy_s = queues.enqueue(federation.devices, receivers, senders, transfers.sizes)
    delays = draw_message_delays(federation, tick, transfers, edges.is_pull)
    arrival_ticks = tick + seconds_to_ticks(federation, arrival_s) + delays
    sent_ticks = np.full_like(arrival_ticks, tick)
    message_indices = np.where(edges.is_pull, previous_index[senders], newest_index[senders])
    deliveries = np.column_stack([arrival_ticks, receivers, senders, sent_ticks, message_indices, transfers.sizes])

    # 3. The next training of a peer ends no earlier than the transfers that it has just started.
    training_counts = state.training_counts.copy()
    training_counts[due_peers] += 1
    due_ticks = state.due_ticks.copy()
    due_ticks[due_peers] = tick + draw_training_ticks(federation, due_peers, training_counts[due_peers])
    initiators = np.where(edges.is_pull, receivers, senders)
    np.maximum.at(due_ticks, initiators, tick + seconds_to_ticks(federation, links_busy_s))

    is_never_pulled = protocol == "push"  # a message can then be freed once it has been delivered
    new_state = TickState(
        due_ticks=due_ticks,
        training_counts=training_counts,
        latest_messages=np.full_like(newest_index, NO_MESSAGE) if is_never_pulled else newest_index,
        is_silent=state.is_silent,
        deliveries=np.concatenate([state.deliveries, deliveries[transfers.arrives]]),
        mixing_weights=np.concatenate([state.mixing_weights, edges.mixing_weights[transfers.arrives]]),
        messages=state.messages + new_messages,
        local_updates=_copy_local_updates(trained.own_models, update_size=state.local_updates.shape[1]),
    )
    return new_state, transfers


@dataclass(frozen=True)
class _UsedEdges:
    """The edges that carry a message in this tick. Each array has one entry for each push or pull."""

    receivers: Array
    senders: Array
    mixing_weights: Array
    is_pull: Array


def _choose_edges(federation: Federation, tick: int, peers: Array, has_message: Array) -> _UsedEdges:
    """Return the edges on which these peers push, and those on which they pull from a peer of has_message bool[N]."""
    protocol = federation.experiment.gossip.protocol
    graph = federation.network.weights(tick).tocoo()
    receivers = graph.row
    senders = graph.col
    pushes: Array = np.empty(0, np.int64)
    if protocol in ("push", "push_pull"):
        pushes = np.flatnonzero(np.isin(senders, peers))
    pulls: Array = np.empty(0, np.int64)
    if protocol in ("pull", "push_pull"):
        pulls = np.flatnonzero(np.isin(receivers, peers) & has_message[senders])
    used = np.concatenate([pushes, pulls])
    return _UsedEdges(
        receivers=receivers[used].astype(np.int64),
        senders=senders[used].astype(np.int64),
        mixing_weights=graph.data[used],
        is_pull=np.concatenate([np.full(len(pushes), False), np.full(len(pulls), True)]),
    )


def _copy_local_updates(messages: Tensor, update_size: int) -> Tensor:
    """Return the last columns of the messages. A rule such as Delta-Sum has each peer's local update there."""
    message_size = messages.shape[1]
    updates = select_columns(messages, message_size - update_size, message_size)
    return updates if isinstance(updates, Sharded) else updates.clone()  # rows on a cluster never change
