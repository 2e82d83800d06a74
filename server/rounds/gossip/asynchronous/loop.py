"""Asynchronous gossip in virtual time: training takes several ticks, and a peer merges when its inbox is full.

A *tick* is a round of the run, and a *delivery* is one message on its way to one receiver. Between two ticks,
`TickState` holds the deliveries and the progress of the N peers, and `LinkQueues` how busy their network links are.
Each step of a tick returns a new `TickState`, but changes the queues and the simulated clock in place.

A peer is *due* in the tick in which its training ends, and then sends its model. There are three exceptions:

- An *absent* peer is away, or has not refreshed its model since (`refresh.py`). It neither sends nor receives, and
  its neighbours do not wait for it.
- A peer whose training fails is *silent* until one succeeds. It still merges, but its neighbours do not wait for it.
- A *dropout* only loses the training that is due. That does not make it silent or absent.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.gossip.training import Messages
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.machine.lazy_imports import sparse
from fedgen.network.topology.graph import Matrix
from fedgen.network.topology.round_graphs import count_awaited_messages
from fedgen.parameters import Array
from fedgen.server.rounds.exchange.rule_events import log_if_inboxes_exceed_f, log_resampled_attackers
from fedgen.server.rounds.gossip.asynchronous.durations import draw_training_ticks
from fedgen.server.rounds.gossip.asynchronous.link_queues import LinkQueues
from fedgen.server.rounds.gossip.asynchronous.refresh import PeersAfterRefresh, refresh_outdated_peers
from fedgen.server.rounds.gossip.asynchronous.sending import send_messages
from fedgen.server.rounds.gossip.asynchronous.state import (
    DELIVERY_COLUMNS,
    MESSAGE_INDEX,
    NO_MESSAGE,
    RECEIVER,
    SENT_TICK,
    TickState,
    make_zero_table,
)
from fedgen.server.rounds.gossip.finish import MessageCounts, finish_gossip_round
from fedgen.server.rounds.gossip.loop import Gossip
from fedgen.server.rounds.gossip.message_bytes import Transfers
from fedgen.server.rounds.gossip.peer_clock import PeerClock
from fedgen.server.rounds.gossip.peer_merging import PeersAfterMerge, merge_inboxes
from fedgen.server.rounds.gossip.peer_training import train_and_send
from fedgen.server.rounds.gossip.setup import run_setup_exchange
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining
from fedgen.server.rounds.loop import Stopwatch
from fedgen.server.rounds.presence import PeerPresence
from fedgen.server.rounds.session import Session
from fedgen.tracking.record import RoundRecord, Traffic


class VirtualTime(Gossip):
    """The loop of gossip peers that work at different speeds."""

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation = session.federation
        run_state = session.run_state
        tick = run_state.round
        stopwatch = Stopwatch()

        broadcast = federation.method.broadcast(run_state.state, tick)
        everyone = federation.cohort(tick, everyone=True)
        if broadcast.reduce != "aggregate":  # in gossip, only exchanges before round 0 do without the rule
            return run_setup_exchange(session, broadcast, everyone, evaluate, stopwatch)
        tick_state = _load_tick_state(session, broadcast)
        queues = LinkQueues.from_tensors(run_state.loop_state, federation.network.peers)
        queues.advance(federation.experiment.virtual_time.tick_s or 1.0)

        # 1. Peers that have been away refresh their models.
        simulated_clock = PeerClock(session)
        is_away = simulated_clock.begin_tick()
        presence = PeerPresence.of(session)
        refreshed = refresh_outdated_peers(session, broadcast, presence, queues, is_away)
        tick_state = tick_state.reset_local_updates(np.flatnonzero(refreshed.has_returned))
        log_resampled_attackers(session, everyone)

        # 2. A training is computed in the tick in which it ends. The peer then sends its model.
        tick_state, trained, transfers = _train_due_peers(session, tick_state, refreshed, queues, simulated_clock)
        stopwatch.lap("train")

        # 3. Messages arrive, and peers with a full inbox merge it.
        traffic = Traffic(
            up=int(transfers.sizes.sum()) + refreshed.traffic.up,
            down=tick_state.count_arriving_bytes(tick, refreshed.is_absent) + refreshed.traffic.down,
        )
        tick_state, merges = _deliver_and_merge(session, tick_state, refreshed, trained)
        stopwatch.lap("aggregate")

        # 4. The new state is evaluated and committed.
        record = finish_gossip_round(
            session,
            refreshed.broadcast,
            trained,
            merges.peers,
            message_counts=MessageCounts(merged=merges.message_count, traffic=traffic, transfers=transfers),
            in_flight=tick_state.to_tensors() | queues.to_tensors(),
            is_absent=refreshed.is_absent,
            presence=presence.after(tick, refreshed.is_absent, trained.senders, refreshed.has_returned),
            evaluate=evaluate,
            stopwatch=stopwatch,
        )
        return simulated_clock.commit(replace(record, staleness=merges.staleness, merged=merges.peer_count))


def _train_due_peers(
    session: Session, tick_state: TickState, refreshed: PeersAfterRefresh, queues: LinkQueues, clock: PeerClock
) -> tuple[TickState, PeersAfterTraining, Transfers]:
    """Train the peers that are due, and add their messages to the state and the queues."""
    due_peers = np.flatnonzero((tick_state.due_ticks <= session.run_state.round) & ~refreshed.is_absent)
    training_peers = clock.remove_dropouts(due_peers)
    blocks = _split_into_blocks(session.federation, training_peers)
    trained = train_and_send(session, refreshed.broadcast, blocks, tick_state.local_updates, raise_if_all_fail=False)
    after_training = tick_state.mark_silent(training_peers, trained.non_senders)
    after_sending, transfers = send_messages(session, after_training, queues, trained, due_peers, refreshed.is_absent)
    return after_sending, trained, transfers


@dataclass(frozen=True)
class _Merges:
    """The peers after a tick, how many of them have merged how many messages, and the mean age of these in ticks."""

    peers: PeersAfterMerge
    peer_count: int
    message_count: int
    staleness: float | None


def _deliver_and_merge(
    session: Session, tick_state: TickState, refreshed: PeersAfterRefresh, trained: PeersAfterTraining
) -> tuple[TickState, _Merges]:
    """Deliver the messages that arrive in this tick, and merge and empty the inboxes that are then full."""
    tick = session.run_state.round
    delivered = tick_state.deliver(tick, refreshed.is_absent)
    is_sending = ~refreshed.is_absent & ~delivered.is_silent
    needed_counts = _count_needed_messages(session.federation, tick, is_sending)
    merging_peers, delivery_indices = delivered.find_full_inboxes(tick, needed_counts)
    merged = _merge_deliveries(session, refreshed.broadcast, trained, delivered, merging_peers, delivery_indices)
    message_ages = tick - delivered.deliveries[delivery_indices, SENT_TICK]
    merges = _Merges(
        peers=merged,
        peer_count=len(merging_peers) - len(merged.alone),  # those in `alone` had too few valid messages
        message_count=len(delivery_indices),
        staleness=float(message_ages.mean()) if len(message_ages) else None,
    )
    return delivered.remove_deliveries(delivery_indices).reset_local_updates(merging_peers), merges


def _load_tick_state(session: Session, broadcast: Broadcast) -> TickState:
    """Return the state after the previous tick, or create that before the first."""
    federation = session.federation
    stored = session.run_state.loop_state
    if stored:
        return TickState.from_tensors(stored, broadcast.start.device)
    peer_count, model_size = broadcast.start.shape
    message_layout = federation.sent_layout(broadcast.reply_layout)
    # A rule such as Delta-Sum sends the peer's local update after its model. For other rules, this size is 0.
    update_size = message_layout.size - model_size
    no_models = broadcast.start.new_empty(0, message_layout.size, dtype=message_layout.dtype)
    training_counts = np.zeros(peer_count, np.int64)
    return TickState(
        due_ticks=draw_training_ticks(federation, np.arange(peer_count), training_counts),
        training_counts=training_counts,
        latest_messages=np.full(peer_count, NO_MESSAGE),
        is_silent=np.zeros(peer_count, bool),
        deliveries=np.empty((0, DELIVERY_COLUMNS), np.int64),
        mixing_weights=np.empty(0),
        messages=Messages(models=no_models, senders=np.empty(0, np.int64), weights=np.empty(0), observations={}),
        local_updates=make_zero_table(broadcast.start, peer_count, update_size),
    )


def _count_needed_messages(federation: Federation, tick: int, is_sending: Array) -> Array:
    """Return how many deliveries int64[N] fill each inbox: a share of the neighbours in is_sending bool[N]."""
    network = federation.network
    adjacency = network.graph(tick).in_weights  # [i, j] is 1 if peer i receives from j, and otherwise 0
    sending_neighbours = np.asarray(adjacency @ is_sending.astype(np.float64))
    # On a changing graph, a peer with too few neighbours for the rule waits for those of later ticks.
    minimum_inbox_size = 1 if network.static else max(1, federation.rule.minimum(federation.experiment.aggregation.f))
    return count_awaited_messages(federation.experiment, sending_neighbours).clip(min=minimum_inbox_size)


def _merge_deliveries(
    session: Session,
    broadcast: Broadcast,
    trained: PeersAfterTraining,
    tick_state: TickState,
    merging_peers: Array,
    delivery_indices: Array,
) -> PeersAfterMerge:
    messages = tick_state.messages
    inbox_weights = _weigh_deliveries(
        session.federation,
        tick_state.deliveries[delivery_indices],
        tick_state.mixing_weights[delivery_indices],
        message_count=len(messages.senders),
        tick=session.run_state.round,
    )
    log_if_inboxes_exceed_f(session, inbox_weights, messages.senders)
    # With compression, peers merge into the copies of their models that their neighbours hold.
    public_copies = trained.public_copies(session) if len(merging_peers) else None
    blocks = _split_into_blocks(session.federation, merging_peers)
    return merge_inboxes(
        session, broadcast, blocks, trained.own_models, messages, inbox_weights, public_copies=public_copies
    )


def _weigh_deliveries(
    federation: Federation, deliveries: Array, weights: Array, message_count: int, tick: int
) -> Matrix:
    """Return the mixing weights CSR [N, m] of the deliveries, which are w (1 + t)^-age_decay after t ticks.

    Source: C. Xie, S. Koyejo, I. Gupta, Asynchronous federated optimization, arXiv 1903.03934 (2019), section 5.2.
    """
    decayed_weights = weights * (1.0 + tick - deliveries[:, SENT_TICK]) ** -federation.experiment.virtual_time.age_decay
    coordinates = (deliveries[:, RECEIVER], deliveries[:, MESSAGE_INDEX])
    inbox_weights = sparse.csr_array((decayed_weights, coordinates), shape=(federation.network.peers, message_count))
    inbox_weights.sort_indices()
    return inbox_weights


def _split_into_blocks(federation: Federation, peers: Array) -> list[Tensor]:
    block_size = federation.experiment.training.block
    assert isinstance(block_size, int)
    return [block for block in torch.from_numpy(peers).split(block_size) if len(block)]
