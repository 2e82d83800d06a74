"""Reliable flooding of small messages: which peer knows which message, and the bytes that this costs on each link.

In a *hop*, one packet crosses each link. A peer forwards every message once, in the hop after it first received it, to
all neighbours but the one that it came from. Packets have sequence numbers. A receiver that has missed one, because it
was lost, a peer was offline or the link is new, asks for a *repair*: it sends a bitmap of the messages that it has, and
the neighbour replies with the others.

A message is identified by its step and its *origin*, the peer that has measured it. Two messages *conflict* if a
Byzantine origin has signed both for the same step. A peer's relation to a message has three stages:

- It *knows* the message once that has arrived.
- It *counts* a message that it knows, unless it also knows a conflicting one. Then it counts neither.
- It has *applied* the messages that its weights contain. `Moves` take it from these to those that it counts.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from math import ceil

import numpy as np
import torch

from fedgen.parameters import Array, Tensors

PACKET_HEADER_BYTES = 4
"""The sequence number and step at the start of a packet or a request."""

SIGNATURE_BYTES = 64
"""The length of an Ed25519 signature."""

STATE_PREFIX = "flood."
NOBODY = -1


@dataclass(frozen=True)
class Hop:
    """The conditions of one hop, on the e directed links whose peers are both online.

    Attributes:
        receivers, senders: int64[e], the peers at the ends of each link.
        fails: bool[e], whether the packet is late or lost.
        forged: bool[e], whether the sender alters the packet, so that the receiver drops it.
        message_bytes: The size of one message.
    """

    receivers: Array
    senders: Array
    fails: Array
    forged: Array
    message_bytes: int


@dataclass(frozen=True)
class Moves:
    """Changes of the N peers' weights along the directions of m messages, each of which has s directions.

    Attributes:
        steps, origins: int64[m], the step and the origin of each message, which determine its directions.
        units: int64[m, s], the length of the move along each direction, in units of the grid (see `grid`). It is
            [N, m, s] if the peers move by different lengths.
        signs: [N, m], 1 if a peer applies the message, -1 if it undoes it, and otherwise 0.
    """

    steps: Array
    origins: Array
    units: Array
    signs: Array

    def select_units(self, peers: Array) -> Array:
        """Return the units int64[k, m * s] that peers[k] add."""
        units = self.units[peers] if self.units.ndim == 3 else self.units
        moves: Array = (self.signs[peers, :, None] * units).reshape(len(peers), -1)
        return moves


@dataclass(frozen=True)
class Flood:
    """The m messages that are in flight between the N peers, and the state of all links.

    Checkpoints store the fields by their names.

    Attributes:
        steps, origins: int64[m], which identify the messages.
        partners: int64[m], the offset from a message to the one that conflicts with it: 1 or -1, as the two are
            adjacent, or 0 if there is none.
        contents: [m, s], what a message says about its s directions: grid units to move, or derivatives if a rule
            aggregates them.
        known: bool[N, m], whether a peer has a message.
        sources: int32[N, m]. If a peer still has to forward a message, the neighbour from which it came, or the peer
            itself for its own. Otherwise `NOBODY`.
        complete: bool[receiver, sender], whether a link is in sync: the receiver has got all packets so far.
        sent: int64[receiver, sender], the bytes that were sent on each link since the run began.
        arrived: int64[], how many of all these bytes have arrived.
    """

    steps: Array
    origins: Array
    partners: Array
    contents: Array
    known: Array
    sources: Array
    complete: Array
    sent: Array
    arrived: Array

    @classmethod
    def empty(cls, peers: int, width: int) -> Flood:
        """Return the state before the first message, for messages of `width` numbers."""
        return cls(
            steps=np.zeros(0, np.int64),
            origins=np.zeros(0, np.int64),
            partners=np.zeros(0, np.int64),
            contents=np.zeros((0, width), np.int64),
            known=np.zeros((peers, 0), bool),
            sources=np.zeros((peers, 0), np.int32),
            complete=np.ones((peers, peers), bool),
            sent=np.zeros((peers, peers), np.int64),
            arrived=np.zeros((), np.int64),
        )

    @classmethod
    def restore(cls, tensors: Tensors) -> Flood | None:
        """Read the result of `to_tensors` from a loop's state; None if that has none."""
        keys = [STATE_PREFIX + field.name for field in fields(cls)]
        if keys[0] not in tensors:
            return None
        return cls(*(tensors[key].numpy() for key in keys))

    def to_tensors(self) -> Tensors:
        """Return the fields as a checkpoint stores them, by their names."""
        return {STATE_PREFIX + name: torch.from_numpy(np.array(value, order="C")) for name, value in vars(self).items()}

    @property
    def counted(self) -> Array:
        """The mask bool[N, m] of the messages that each peer counts."""
        counted = self.known.copy()
        conflicting_messages = np.flatnonzero(self.partners)
        knows_partner = self.known[:, self._partner_indices[conflicting_messages]]
        counted[:, conflicting_messages] &= ~knows_partner
        return counted

    @property
    def _partner_indices(self) -> Array:
        """The index int64[m] of the message that conflicts with each, or else its own."""
        indices: Array = np.arange(len(self.partners)) + self.partners
        return indices

    @property
    def _must_forward(self) -> Array:
        """The mask bool[N, m] of the messages that each peer forwards in the next hop."""
        mask: Array = self.sources != NOBODY
        return mask

    def find_moves(self, applied: Array) -> Moves:
        """Return the moves from the messages applied bool[N, m] to the counted ones, in a run without a rule."""
        signs = self.counted.astype(np.int8) - applied
        changed = np.flatnonzero(signs.any(0))
        return Moves(
            steps=self.steps[changed],
            origins=self.origins[changed],
            units=self.contents[changed],
            signs=signs[:, changed],
        )

    def with_messages(self, step: int, origins: Array, partners: Array, contents: Array) -> Flood:
        """Add new messages, which only their origins know."""
        known = np.arange(len(self.known))[:, None] == origins
        return replace(
            self,
            steps=np.concatenate([self.steps, np.full(len(origins), step)]),
            origins=np.concatenate([self.origins, origins]),
            partners=np.concatenate([self.partners, partners]),
            contents=np.concatenate([self.contents, contents]),
            known=np.hstack([self.known, known]),
            sources=np.hstack([self.sources, np.where(known, origins, NOBODY).astype(np.int32)]),
        )

    def advance(self, hop: Hop) -> Flood:
        """Send one packet on every link, and return the state afterwards."""
        receivers = hop.receivers
        senders = hop.senders
        # 1. A link carries the messages that its sender has just received, or else those that its receiver requests.
        must_forward = self._must_forward
        fresh_messages = np.flatnonzero(must_forward.any(0))
        needs_repair = ~self.complete[receivers, senders]
        is_pushed = self._mark_pushed_messages(hop, fresh_messages) & ~needs_repair[:, None]
        is_requested = self.known[senders[needs_repair]] & ~self.known[receivers[needs_repair]]
        message_counts = is_pushed.sum(1)
        message_counts[needs_repair] = is_requested.sum(1)

        # 2. Packets and requests cost bytes, whether or not they arrive.
        sent, arrived = self._add_traffic(hop, message_counts, needs_repair)

        # 3. Each pair of a link and a message is a transfer. Receivers forward in the next hop what is new to them.
        links, messages = _list_transfers(is_pushed, fresh_messages, is_requested, needs_repair)
        is_working = ~(hop.fails | hop.forged)  # for each link, whether or not it has a packet
        is_new = is_working[links] & ~self.known[receivers[links], messages]
        new_links = links[is_new]
        sources = np.full_like(self.sources, NOBODY)
        # If several neighbours deliver the same message, the one with the highest number counts as its source.
        np.maximum.at(sources, (receivers[new_links], messages[is_new]), senders[new_links].astype(np.int32))
        known = self.known | (sources != NOBODY)

        # 4. All links of a sender with messages to forward fall out of sync, except those that have worked in this hop.
        has_forwarded = must_forward[:, fresh_messages].any(1)
        complete = self.complete.copy()
        complete[:, has_forwarded] = False
        complete[receivers[is_working], senders[is_working]] = True
        return replace(self, known=known, sources=sources, complete=complete, sent=sent, arrived=np.asarray(arrived))

    def _add_traffic(self, hop: Hop, message_counts: Array, needs_repair: Array) -> tuple[Array, Array]:
        """Return `sent` and `arrived` after a hop with message_counts[e], and a request where needs_repair bool[e]."""
        has_packet = needs_repair | (message_counts > 0)
        packet_bytes = np.where(has_packet, PACKET_HEADER_BYTES + message_counts * hop.message_bytes, 0)
        bitmap_bytes = ceil(len(self.steps) / 8)
        request_bytes = np.where(needs_repair, PACKET_HEADER_BYTES + bitmap_bytes, 0)
        sent = self.sent.copy()
        sent[hop.receivers, hop.senders] += packet_bytes
        sent[hop.senders, hop.receivers] += request_bytes  # a request travels against the link
        arrived = self.arrived + (packet_bytes + request_bytes)[~hop.fails].sum()
        return sent, arrived

    def _mark_pushed_messages(self, hop: Hop, fresh_messages: Array) -> Array:
        """Return bool[e, k]: which of the fresh_messages[k] each link carries without a request."""
        sources = self.sources[:, fresh_messages][hop.senders]
        is_carried: Array = (sources != NOBODY) & (sources != hop.receivers[:, None])
        self._split_conflicting_messages(hop, fresh_messages, is_carried)
        return is_carried

    def _split_conflicting_messages(self, hop: Hop, fresh_messages: Array, is_carried: Array) -> None:
        """Simulate the attack of an origin with two conflicting messages, by changing is_carried bool[e, k] in place.

        Counting its links from 0, it sends the first message on the even ones, and the second on the odd ones.
        """
        for column in np.flatnonzero(self.partners[fresh_messages]):
            message = fresh_messages[column]
            origin_links = np.flatnonzero(hop.senders == self.origins[message])
            if len(origin_links) <= 1:
                continue
            is_first_of_pair = self.partners[message] > 0
            links_without_it = origin_links[1::2] if is_first_of_pair else origin_links[0::2]
            is_carried[links_without_it, column] = False

    def without_finished(self, must_receive_all: Array, whole_steps: bool = False) -> Flood:
        """Drop the messages that are no longer in flight.

        Args:
            must_receive_all: bool[N], the peers that matter: all but forgers. A message is finished when each of these
                knows it and has forwarded it.
            whole_steps: Whether a message stays until all messages of its step are finished.
        """
        is_known_to_all = self.known[must_receive_all].all(0)
        is_finished = np.logical_and(is_known_to_all, ~self._must_forward[must_receive_all].any(0))
        if whole_steps:
            is_finished = ~np.isin(self.steps, self.steps[~is_finished])
        is_dropped = is_finished & is_finished[self._partner_indices]  # conflicting messages must stay adjacent
        remaining = np.flatnonzero(~is_dropped)
        return replace(
            self,
            steps=self.steps[remaining],
            origins=self.origins[remaining],
            partners=self.partners[remaining],
            contents=self.contents[remaining],
            known=self.known[:, remaining],
            sources=self.sources[:, remaining],
        )


def _list_transfers(
    is_pushed: Array, fresh_messages: Array, is_requested: Array, needs_repair: Array
) -> tuple[Array, Array]:
    """Return the link and the message of each transfer in a hop, as two arrays of equal length.

    Args:
        is_pushed: bool[e, k], which of the fresh messages each of the e links carries without a request.
        fresh_messages: [k], the numbers of those messages.
        is_requested: bool[r, m], which of all m messages are requested on each of the r links that need repair.
        needs_repair: bool[e], which marks those r links.
    """
    push_links, fresh_columns = np.nonzero(is_pushed)
    repair_rows, requested_messages = np.nonzero(is_requested)
    repair_links = np.flatnonzero(needs_repair)[repair_rows]
    links = np.concatenate([push_links, repair_links])
    messages = np.concatenate([fresh_messages[fresh_columns], requested_messages])
    return links, messages
