"""Reliable flooding of small messages: which peer knows which message, and the bytes that this costs on each link.

A peer forwards every message once, in the hop after it first received it, to all neighbours but the one that it came
from. Packets have sequence numbers. A receiver that has missed one, because it was lost, a peer was offline or the link
is new, sends a bitmap of the messages that it has, and the neighbour replies with the others.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace

import numpy as np
import torch

from fedgen.parameters import Array, Tensors

PACKET_BYTES = 4
"""The sequence number and step at the start of a packet or a request."""

SIGNATURE_BYTES = 64
"""The length of an Ed25519 signature."""

PREFIX = "flood."
NOBODY = -1


@dataclass(frozen=True)
class Hop:
    """The e online links of a hop. `fails` marks late or lost packets, and `forged` altered ones, which are dropped."""

    receivers: Array
    senders: Array
    fails: Array
    forged: Array
    message_bytes: int


@dataclass(frozen=True)
class Moves:
    """Changes of the N peers' weights along the directions of m messages, which `steps` and `origins` name.

    A peer adds the grid `units`, int64[m, s] or each peer's own [N, m, s], `times`[N, m] times: 1, 0 or -1.
    """

    steps: Array
    origins: Array
    units: Array
    times: Array

    def of(self, peers: Array) -> Array:
        """Return the units int64[k, m * s] that peers[k] add."""
        units = self.units[peers] if self.units.ndim == 3 else self.units
        moves: Array = (self.times[peers, :, None] * units).reshape(len(peers), -1)
        return moves


@dataclass(frozen=True)
class Flood:
    """The m messages that some of the N peers still lack, named by `steps` and `origins`, and the state of all links.

    Attributes:
        partners: int64[m], the offset 1 or -1 of an adjacent conflicting message with the same name, otherwise 0.
        contents: [m, s], the grid units of a message, or its derivatives if a rule aggregates them.
        known: bool[N, m], whether a peer has a message.
        sources: int32[N, m], the peer from which a message came if it is still to be forwarded, otherwise `NOBODY`.
        complete: bool[N, N], whether receiver i has everything that sender j has forwarded so far.
        sent, arrived: The bytes int64[N, N] that j has sent to i, and the total int64[] that has arrived.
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
        none = np.zeros(0, np.int64)
        by_peer = np.zeros((peers, 0), bool), np.zeros((peers, 0), np.int32)
        links = np.ones((peers, peers), bool), np.zeros((peers, peers), np.int64)
        return cls(none, none, none, np.zeros((0, width), np.int64), *by_peer, *links, np.zeros((), np.int64))

    @classmethod
    def restore(cls, tensors: Tensors) -> Flood | None:
        names = [PREFIX + field.name for field in fields(cls)]
        return cls(*(tensors[name].numpy() for name in names)) if names[0] in tensors else None

    def tensors(self) -> Tensors:
        return {PREFIX + name: torch.from_numpy(np.array(value, order="C")) for name, value in vars(self).items()}

    @property
    def counted(self) -> Array:
        """The mask bool[N, m] of the messages in each peer's model. Two conflicting ones cancel each other."""
        counted = self.known.copy()
        conflicts = np.flatnonzero(self.partners)
        counted[:, conflicts] &= ~self.known[:, conflicts + self.partners[conflicts]]
        return counted

    def changed_messages(self, applied: Array) -> Moves:
        """Return the moves that bring each peer from the messages applied bool[N, m] to those that it counts."""
        times = self.counted.astype(np.int8) - applied
        used = np.flatnonzero(times.any(0))
        return Moves(self.steps[used], self.origins[used], self.contents[used], times[:, used])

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

    def after(self, hop: Hop) -> Flood:
        """Send one packet on every link."""
        receivers, senders = hop.receivers, hop.senders
        fresh = np.flatnonzero((self.sources != NOBODY).any(0))
        repaired = ~self.complete[receivers, senders]
        pushed = self._pushed_messages(hop, fresh) & ~repaired[:, None]
        requested = self.known[senders[repaired]] & ~self.known[receivers[repaired]]
        counts = pushed.sum(1)
        counts[repaired] = requested.sum(1)

        sizes = np.where(repaired | (counts > 0), PACKET_BYTES + counts * hop.message_bytes, 0)
        request = PACKET_BYTES + -(-len(self.steps) // 8)
        sent = self.sent.copy()
        sent[receivers, senders] += sizes
        sent[senders[repaired], receivers[repaired]] += request
        arrived = self.arrived + (sizes + request * repaired)[~hop.fails].sum()

        delivered = ~(hop.fails | hop.forged)
        (push_links, columns), (repair_links, lacking) = np.nonzero(pushed), np.nonzero(requested)
        links = np.concatenate([push_links, np.flatnonzero(repaired)[repair_links]])
        messages = np.concatenate([fresh[columns], lacking])
        new = delivered[links] & ~self.known[receivers[links], messages]
        sources = np.full_like(self.sources, NOBODY)
        np.maximum.at(sources, (receivers[links[new]], messages[new]), senders[links[new]].astype(np.int32))
        complete = self.complete & (self.sources[:, fresh] == NOBODY).all(1)
        complete[receivers[delivered], senders[delivered]] = True
        known = self.known | (sources != NOBODY)
        return replace(self, known=known, sources=sources, complete=complete, sent=sent, arrived=np.asarray(arrived))

    def _pushed_messages(self, hop: Hop, fresh: Array) -> Array:
        """Return bool[e, k]: which of the messages fresh[k] each link carries without a request."""
        sources = self.sources[:, fresh][hop.senders]
        carried: Array = (sources != NOBODY) & (sources != hop.receivers[:, None])
        for column in np.flatnonzero(self.partners[fresh]):  # their origin gives them to alternate neighbours
            links = np.flatnonzero(hop.senders == self.origins[fresh[column]])
            withheld = links[int(self.partners[fresh[column]] > 0) :: 2]
            carried[withheld if len(links) > 1 else links[:0], column] = False
        return carried

    def without_finished(self, needed: Array, whole_steps: bool = False) -> Flood:
        """Drop the messages that all peers in needed bool[N] have, and that none of these has still to forward.

        With `whole_steps`, a message stays until all messages of its step are finished.
        """
        finished = self.known[needed].all(0) & (self.sources[needed] == NOBODY).all(0)
        if whole_steps:
            finished = ~np.isin(self.steps, self.steps[~finished])
        kept = np.flatnonzero(~(finished & finished[np.arange(len(finished)) + self.partners]))
        by_message = {name: getattr(self, name)[kept] for name in ("steps", "origins", "partners", "contents")}
        return replace(self, **by_message, known=self.known[:, kept], sources=self.sources[:, kept])
