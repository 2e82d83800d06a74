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
STORED_FIELD_NAMES = {"partner_offsets": "partners", "received_from": "sources", "is_in_sync": "complete"}
"""A checkpoint stores each field of a `Flood` under this prefix and its name, or under the name that is given here."""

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

    Attributes:
        steps, origins: int64[m], which identify the messages.
        partner_offsets: int64[m], the offset from a message to the one that conflicts with it: 1 or -1, as the two are
            adjacent, or 0 if there is none.
        contents: [m, s], what a message says about its s directions: grid units to move, or derivatives if a rule
            aggregates them.
        known: bool[N, m], whether a peer has a message.
        received_from: int32[N, m]. If a peer still has to forward a message, the neighbour from which it came, or the
            peer itself for its own. Otherwise `NOBODY`.
        is_in_sync: bool[receiver, sender], whether a link is in sync: the receiver has got all packets so far.
        sent: int64[receiver, sender], the bytes that were sent on each link since the run began.
        arrived: int64[], how many of all these bytes have arrived.
    """

    steps: Array
    origins: Array
    partner_offsets: Array
    contents: Array
    known: Array
    received_from: Array
    is_in_sync: Array
    sent: Array
    arrived: Array

    @classmethod
    def empty(cls, peers: int, width: int) -> Flood:
        """Return the state before the first message, for messages of `width` numbers."""
        return cls(
            steps=np.zeros(0, np.int64),
            origins=np.zeros(0, np.int64),
            partner_offsets=np.zeros(0, np.int64),
            contents=np.zeros((0, width), np.int64),
            known=np.zeros((peers, 0), bool),
            received_from=np.zeros((peers, 0), np.int32),
            is_in_sync=np.ones((peers, peers), bool),
            sent=np.zeros((peers, peers), np.int64),
            arrived=np.zeros((), np.int64),
        )

    @classmethod
    def restore(cls, tensors: Tensors) -> Flood | None:
        """Read the result of `to_tensors` from a loop's state; None if that has none."""
        keys = [_stored_key(field.name) for field in fields(cls)]
        if keys[0] not in tensors:
            return None
        return cls(*(tensors[key].numpy() for key in keys))

    def to_tensors(self) -> Tensors:
        """Return the fields as a checkpoint stores them."""
        return {_stored_key(name): torch.from_numpy(np.array(value, order="C")) for name, value in vars(self).items()}

    @property
    def counted(self) -> Array:
        """The mask bool[N, m] of the messages that each peer counts."""
        counted = self.known.copy()
        conflicting_messages = np.flatnonzero(self.partner_offsets)
        knows_partner = self.known[:, self._partner_indices[conflicting_messages]]
        counted[:, conflicting_messages] &= ~knows_partner
        return counted

    @property
    def _partner_indices(self) -> Array:
        """The index int64[m] of the message that conflicts with each, or else its own."""
        indices: Array = np.arange(len(self.partner_offsets)) + self.partner_offsets
        return indices

    @property
    def _must_forward(self) -> Array:
        """The mask bool[N, m] of the messages that each peer forwards in the next hop."""
        mask: Array = self.received_from != NOBODY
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

    def with_messages(self, step: int, origins: Array, partner_offsets: Array, contents: Array) -> Flood:
        """Add new messages, which only their origins know."""
        known = np.arange(len(self.known))[:, None] == origins
        return replace(
            self,
            steps=np.concatenate([self.steps, np.full(len(origins), step)]),
            origins=np.concatenate([self.origins, origins]),
            partner_offsets=np.concatenate([self.partner_offsets, partner_offsets]),
            contents=np.concatenate([self.contents, contents]),
            known=np.hstack([self.known, known]),
            received_from=np.hstack([self.received_from, np.where(known, origins, NOBODY).astype(np.int32)]),
        )

    def advance(self, hop: Hop) -> Flood:
        """Send one packet on every link, and return the state afterwards."""
        # 1. A link that is in sync carries the messages that its sender has just received. Any other is repaired.
        # A *transfer* is one message on one link; these arrays have one entry for each.
        needs_repair = ~self.is_in_sync[hop.receivers, hop.senders]
        push_links, pushed_messages = self._list_pushes(hop, is_pushing=~needs_repair)
        repair_links, requested_messages = self._list_repairs(hop, needs_repair)
        links = np.concatenate([push_links, repair_links])
        messages = np.concatenate([pushed_messages, requested_messages])

        # 2. Packets and requests cost bytes, whether or not they arrive.
        messages_per_link = np.bincount(links, minlength=len(hop.senders))
        sent, arrived = self._add_traffic(hop, messages_per_link, needs_repair)

        # 3. Receivers will forward in the next hop what is new to them.
        is_link_working = ~(hop.fails | hop.forged)
        receivers = hop.receivers[links]
        senders = hop.senders[links].astype(np.int32)
        is_new = is_link_working[links] & ~self.known[receivers, messages]
        received_from = np.full_like(self.received_from, NOBODY)
        # If several neighbours deliver the same message, the one with the highest number is recorded.
        np.maximum.at(received_from, (receivers[is_new], messages[is_new]), senders[is_new])
        is_newly_received = received_from != NOBODY

        # 4. If a sender has forwarded something, a receiver has missed it unless their link has worked in this hop.
        # That includes links which were not in the hop at all, as a peer was absent or the graph was another.
        has_forwarded = self._must_forward.any(1)
        is_in_sync = self.is_in_sync.copy()
        is_in_sync[:, has_forwarded] = False
        is_in_sync[hop.receivers[is_link_working], hop.senders[is_link_working]] = True
        return replace(
            self,
            known=self.known | is_newly_received,
            received_from=received_from,
            is_in_sync=is_in_sync,
            sent=sent,
            arrived=np.asarray(arrived),
        )

    def _list_pushes(self, hop: Hop, is_pushing: Array) -> tuple[Array, Array]:
        """Return the link and the message of each transfer without a request, on the links of is_pushing bool[e]."""
        fresh_messages = np.flatnonzero(self._must_forward.any(0))  # [k], which somebody has to forward
        previous_peers = self.received_from[:, fresh_messages][hop.senders]  # [e, k]
        is_carried = (previous_peers != NOBODY) & (previous_peers != hop.receivers[:, None])
        self._split_conflicting_messages(hop, fresh_messages, is_carried)
        links, columns = np.nonzero(is_carried & is_pushing[:, None])
        return links, fresh_messages[columns]

    def _list_repairs(self, hop: Hop, needs_repair: Array) -> tuple[Array, Array]:
        """Return the link and the message of each requested transfer, on the links of needs_repair bool[e]."""
        repair_links = np.flatnonzero(needs_repair)  # [r]
        is_requested = self.known[hop.senders[repair_links]] & ~self.known[hop.receivers[repair_links]]  # [r, m]
        rows, messages = np.nonzero(is_requested)
        return repair_links[rows], messages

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

    def _split_conflicting_messages(self, hop: Hop, fresh_messages: Array, is_carried: Array) -> None:
        """Simulate the attack of an origin with two conflicting messages, by changing is_carried bool[e, k] in place.

        Counting its links from 0, it sends the first message on the even ones, and the second on the odd ones.
        """
        for column in np.flatnonzero(self.partner_offsets[fresh_messages]):
            message = fresh_messages[column]
            origin_links = np.flatnonzero(hop.senders == self.origins[message])
            if len(origin_links) <= 1:
                continue
            is_first_of_pair = self.partner_offsets[message] > 0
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
            partner_offsets=self.partner_offsets[remaining],
            contents=self.contents[remaining],
            known=self.known[:, remaining],
            received_from=self.received_from[:, remaining],
        )


def _stored_key(field_name: str) -> str:
    return STATE_PREFIX + STORED_FIELD_NAMES.get(field_name, field_name)
