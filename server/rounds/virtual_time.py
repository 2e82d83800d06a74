"""Asynchronous gossip in virtual time: training takes several ticks, and a peer merges when its inbox is full."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.peers import Messages
from fedgen.clients.remote import move_tensor
from fedgen.clients.sharded import Sharded, columns, replace_rows
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.machine.libraries import sparse
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.gossip import Counts, Gossip, awaited_counts, conclude, flood
from fedgen.server.rounds.links import Links
from fedgen.server.rounds.loop import Session, Stopwatch
from fedgen.server.rounds.measures import note_inboxes
from fedgen.server.rounds.peer_clock import PeerClock
from fedgen.server.rounds.peers import Sending, merge, pack_messages, send, unpack_messages
from fedgen.server.rounds.rejoin import pull_models, returning
from fedgen.server.rounds.star import note_redrawn
from fedgen.topology.graph import Matrix, entries
from fedgen.tracking.record import RoundRecord

ARRIVAL, RECEIVER, SENDER, SENT, MESSAGE = range(5)
"""The columns of a delivery (one message to one receiver): arrival tick, receiver, sender, send tick, message."""

NONE = -1


@dataclass(frozen=True)
class TickState:
    """The state of virtual time between two ticks, with the deliveries int64[l, 5] in flight.

    Per peer, `due` is the tick at which its training ends, `trained` counts its trainings, and `latest` is its last
    message (NONE if it cannot be pulled). changed[N, j] is the change since its last merge; j = 0 unless
    `sends_change`.
    """

    due: Array
    trained: Array
    latest: Array
    deliveries: Array
    messages: Messages
    changed: Tensor

    def tensors(self) -> Tensors:
        arrays = {"due": self.due, "trained": self.trained, "latest": self.latest, "deliveries": self.deliveries}
        return {
            **{name: torch.from_numpy(array) for name, array in arrays.items()},
            "changed": self.changed,
            **pack_messages(self.messages),
        }

    @classmethod
    def restore(cls, tensors: Tensors, device: torch.device) -> TickState:
        due, trained, latest, deliveries = (
            tensors[name].numpy() for name in ("due", "trained", "latest", "deliveries")
        )
        messages = unpack_messages(tensors, device)
        return cls(due, trained, latest, deliveries, messages, move_tensor(tensors["changed"], device))

    def deliver(self, tick: int, gone: Array) -> TickState:
        """Keep only the newest arrived delivery per sender and receiver; deliveries to absent receivers are lost."""
        deliveries = self.deliveries
        deliveries = deliveries[~((deliveries[:, ARRIVAL] == tick) & gone[deliveries[:, RECEIVER]])]
        here = deliveries[:, ARRIVAL] <= tick
        waiting = deliveries[here]
        order = np.lexsort((waiting[:, SENT], waiting[:, SENDER], waiting[:, RECEIVER]))
        waiting = waiting[order]
        pairs = waiting[:, [RECEIVER, SENDER]]
        newest = np.ones(len(waiting), dtype=bool)
        newest[:-1] = (pairs[1:] != pairs[:-1]).any(axis=1)
        kept = np.concatenate([waiting[newest], deliveries[~here]])
        return replace(self, deliveries=kept)

    def inboxes(self, tick: int, needed: Array, weights: Matrix) -> tuple[Array, Array]:
        """Return the receivers with needed[N] deliveries from current neighbours, and the positions of these."""
        deliveries = self.deliveries
        known = entries(weights, deliveries[:, RECEIVER], deliveries[:, SENDER]) > 0
        here = (deliveries[:, ARRIVAL] <= tick) & known
        waiting = np.bincount(deliveries[here, RECEIVER], minlength=len(needed))
        full = (waiting >= needed) & (waiting > 0)
        return np.flatnonzero(full), np.flatnonzero(here & full[deliveries[:, RECEIVER]])

    def without(self, places: Array) -> TickState:
        """Remove the deliveries at these places, and messages that no delivery or pull can refer to any more."""
        deliveries = np.delete(self.deliveries, places, axis=0)
        wanted = np.union1d(deliveries[:, MESSAGE], self.latest[self.latest != NONE])
        if len(wanted) == len(self.messages.senders):
            return replace(self, deliveries=deliveries)
        deliveries[:, MESSAGE] = np.searchsorted(wanted, deliveries[:, MESSAGE])
        latest = np.where(self.latest == NONE, NONE, np.searchsorted(wanted, self.latest))
        return replace(self, latest=latest, deliveries=deliveries, messages=self.messages.of(wanted))

    def forgetting(self, peers: Array) -> TickState:
        """Reset the training change of peers that have merged or pulled another model."""
        if not len(peers):
            return self
        zeros = _zeros_like(self.changed, len(peers), self.changed.shape[1])
        return replace(self, changed=replace_rows(self.changed, torch.from_numpy(peers), zeros))


def _zeros_like(table: Tensor, rows: int, size: int) -> Tensor:
    """Zeros[rows, size], which take no memory where the table is on the nodes."""
    if isinstance(table, Sharded) and size:
        return Sharded.zeros(((rows, size), table.dtype))
    return table.new_zeros(rows, size)


class VirtualTime(Gossip):
    """Peers without a server, at different speeds; a round is a tick."""

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation, run_state = session.federation, session.run_state
        clock = Stopwatch()
        tick = run_state.round
        network = federation.network
        # 1. Peers that are present; those that come back pull a neighbour's model first.
        time = PeerClock(session)
        gone = time.absent_from_tick(network.gone(tick))
        broadcast = federation.method.broadcast(pull_models(session.tables, run_state.state, tick), tick)
        if broadcast.reduce != "aggregate":
            return flood(session, broadcast, federation.cohort(tick, everyone=True), evaluate, clock)
        device = broadcast.start.device
        now = (
            TickState.restore(run_state.loop_state, device)
            if run_state.loop_state
            else _initial_ticks(federation, broadcast)
        )
        now = now.forgetting(returning(federation, tick))
        note_redrawn(session, federation.cohort(tick, everyone=True))
        # 2. Peers whose training ends in this tick train and send.
        ready = np.flatnonzero((now.due <= tick) & ~gone)
        sending = send(session, broadcast, _blocks(federation, time.finishing(ready)), now.changed, fatal=False)
        now, links = _send_messages(session, now, sending, ready)
        clock.lap("train")
        # 3. Messages arrive; peers with a full inbox merge it and run `server_update`.
        now = now.deliver(tick, gone)
        arrived = int((now.deliveries[:, ARRIVAL] == tick).sum())
        weights = network.weights(tick)
        receivers, places = now.inboxes(tick, _inbox_sizes(federation, weights, gone), weights)
        deliveries = now.deliveries[places]
        received = _received_weights(federation, deliveries, weights, len(now.messages.senders), tick)
        note_inboxes(session, received, now.messages.senders)
        public = sending.public(session) if len(receivers) else None
        blocks = _blocks(federation, receivers)
        merging = merge(session, broadcast, blocks, sending.own, now.messages, received, public=public)
        clock.lap("aggregate")
        # 4. Evaluation; then the tick is committed.
        counts = Counts(len(links.senders), arrived, len(deliveries), links)
        later = now.without(places).forgetting(receivers).tensors()
        record = conclude(session, broadcast, sending, merging, counts, evaluate, clock, later, gone)
        staleness = float((tick - deliveries[:, SENT]).mean()) if len(deliveries) else None
        return time.commit(replace(record, staleness=staleness, merged=len(receivers) - len(merging.alone)))


def _initial_ticks(federation: Federation, broadcast: Broadcast) -> TickState:
    peers, size = broadcast.start.shape
    layout = federation.sent_layout(broadcast.reply_layout)
    none = broadcast.start.new_empty(0, layout.size, dtype=layout.dtype)
    nothing = Messages(none, np.empty(0, np.int64), np.empty(0), {})
    changed = _zeros_like(broadcast.start, peers, layout.size - size)
    trained = np.zeros(peers, np.int64)
    due = _durations(federation, np.arange(peers), trained)
    return TickState(due, trained, np.full(peers, NONE), np.empty((0, 5), np.int64), nothing, changed)


def _durations(federation: Federation, peers: Array, trained: Array) -> Array:
    """int64[k]: ticks of the next training of each peer."""
    least, most = federation.experiment.virtual_time.training_ticks
    durations = np.empty(len(peers), np.int64)
    for count in np.unique(trained):
        those = trained == count
        clients = torch.from_numpy(peers[those])
        words = federation.streams.words("duration", int(count), clients, 1)[:, 0].astype(np.int64)
        durations[those] = least + words % (most - least + 1)
    if federation.devices.has_speeds:
        durations = _ticks(federation, federation.devices.training_s[peers]).clip(min=1)
    slow = federation.participants.stragglers.numpy()[peers]
    durations[slow] = np.ceil(durations[slow] * federation.experiment.virtual_time.slowdown)
    return durations


def _ticks(federation: Federation, seconds: Array) -> Array:
    return np.floor(seconds / (federation.experiment.virtual_time.tick_s or 1.0) + 0.5).clip(max=2**60).astype(np.int64)


def _delays(federation: Federation, tick: int, edges: Array, purpose: str) -> Array:
    """int64[e]: ticks that a message takes."""
    least, most = federation.experiment.virtual_time.delay
    words = federation.streams.words(f"delay.{purpose}", tick, torch.from_numpy(edges), 1)[:, 0].astype(np.int64)
    return least + words % (most - least + 1)


def _send_messages(session: Session, now: TickState, sending: Sending, ready: Array) -> tuple[TickState, Links]:
    """Let the `ready` peers push and pull models. Return the new state and all messages, including lost ones."""
    federation, tick = session.federation, session.run_state.round
    network = federation.network
    protocol = federation.experiment.gossip.protocol
    senders = np.setdiff1d(ready, sending.silent)
    fresh = sending.sent.of(senders)
    newest = now.latest.copy()
    newest[senders] = len(now.messages.senders) + np.arange(len(senders))
    in_weights = network.graph(tick).in_weights.tocoo()
    pushed = np.flatnonzero(np.isin(in_weights.col, senders) & (protocol != "pull"))
    # A pull is answered with the neighbour's last message, after two delays.
    pulled = np.flatnonzero(
        np.isin(in_weights.row, senders) & (now.latest[in_weights.col] != NONE) & (protocol != "push")
    )
    to, of = (ends[np.concatenate([pushed, pulled])].astype(np.int64) for ends in (in_weights.row, in_weights.col))
    links = Links.of(session, sending, to, of, ~network.lost(tick, to, of))
    is_pull = np.arange(len(to)) >= len(pushed)
    deliveries = [
        _deliveries(federation, tick, links, ~is_pull, newest, 1),
        _deliveries(federation, tick, links, is_pull, now.latest, 2),
    ]
    trained = now.trained.copy()
    trained[ready] += 1
    due = now.due.copy()
    due[ready] = tick + _durations(federation, ready, trained[ready])
    latest = np.full_like(newest, NONE) if protocol == "push" else newest
    size = sending.own.shape[1]
    changed = columns(sending.own, size - now.changed.shape[1], size)
    changed = changed if isinstance(changed, Sharded) else changed.clone()
    deliveries_now = np.concatenate([now.deliveries, *deliveries])
    return TickState(due, trained, latest, deliveries_now, now.messages + fresh, changed), links


def _deliveries(federation: Federation, tick: int, links: Links, chosen: Array, message: Array, ways: int) -> Array:
    """int64[l, 5]: deliveries of the chosen bool[e] messages of this tick, without lost ones."""
    network = federation.network
    kept = chosen & links.arrive
    receivers, senders = links.receivers[kept], links.senders[kept]
    edges = receivers * network.peers + senders
    arrival = tick + sum(_delays(federation, tick, edges, str(way)) for way in range(ways))
    if federation.experiment.timed:
        arrival += _ticks(federation, federation.devices.transfer_s(links.receivers, links.senders, links.sizes)[kept])
    # A late message takes as long as the longest training more, after which its receiver has merged.
    arrival += network.draw_late(tick, receivers, senders) * federation.experiment.virtual_time.training_ticks[1]
    ticks = np.full(len(receivers), tick)
    return np.stack([arrival, receivers, senders, ticks, message[senders]], axis=1)


def _inbox_sizes(federation: Federation, weights: Matrix, gone: Array) -> Array:
    """int64[N]: deliveries that fill an inbox, a share of the present neighbours; unreachably many for absent peers."""
    there = np.asarray((weights > 0).astype(np.float64) @ (~gone).astype(np.float64))
    return np.where(gone, np.iinfo(np.int64).max, np.maximum(1, awaited_counts(federation, there)))


def _received_weights(federation: Federation, deliveries: Array, weights: Matrix, messages: int, tick: int) -> Matrix:
    """Return the mixing weights csr[N, m] of the deliveries, w (1 + t)^-age_decay after t ticks.

    Source: C. Xie, S. Koyejo, I. Gupta, Asynchronous federated optimization, arXiv 1903.03934 (2019), section 5.2.
    """
    values = entries(weights, deliveries[:, RECEIVER], deliveries[:, SENDER])
    values = values * (1.0 + tick - deliveries[:, SENT]) ** -federation.experiment.virtual_time.age_decay
    received = sparse.csr_array(
        (values, (deliveries[:, RECEIVER], deliveries[:, MESSAGE])), shape=(weights.shape[0], messages)
    )
    received.sort_indices()
    return received


def _blocks(federation: Federation, peers: Array) -> list[Tensor]:
    block = federation.experiment.training.block
    assert isinstance(block, int)
    return [part for part in torch.from_numpy(peers).split(block) if len(part)]
