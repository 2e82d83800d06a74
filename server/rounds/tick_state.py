"""The state of asynchronous gossip between two ticks: who is training, and which messages are in flight.

A delivery is one message on its way to one receiver, or waiting in its inbox. It is a row of five integers.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.peers import Messages
from fedgen.clients.remote import move_tensor
from fedgen.clients.sharded import Sharded, replace_rows
from fedgen.parameters import Array, Tensors
from fedgen.topology.graph import Matrix, entries

ARRIVAL, RECEIVER, SENDER, SENT, MESSAGE = range(5)
"""The columns of a delivery: the tick of its arrival, two peers, the tick of sending, and the index of its message."""

NO_MESSAGE = -1


@dataclass(frozen=True)
class TickState:
    """The state of virtual time. Checkpoints store the fields under these names.

    Attributes:
        due: int64[N], the tick at which each peer's training ends.
        trained: int64[N], how often it has trained.
        latest: int64[N], the index of its last message, which neighbours may pull, or NO_MESSAGE.
        deliveries: int64[l, 5].
        messages: The messages to which `latest` and the deliveries refer.
        changed: [N, j], each peer's local update since its last merge. j is 0 unless the rule `sends_change`.
    """

    due: Array
    trained: Array
    latest: Array
    deliveries: Array
    messages: Messages
    changed: Tensor

    def to_tensors(self) -> Tensors:
        return {
            "due": torch.from_numpy(self.due),
            "trained": torch.from_numpy(self.trained),
            "latest": torch.from_numpy(self.latest),
            "deliveries": torch.from_numpy(self.deliveries),
            "changed": self.changed,
            **self.messages.to_tensors(),
        }

    @classmethod
    def from_tensors(cls, tensors: Tensors, device: torch.device) -> TickState:
        return cls(
            due=tensors["due"].numpy(),
            trained=tensors["trained"].numpy(),
            latest=tensors["latest"].numpy(),
            deliveries=tensors["deliveries"].numpy(),
            messages=Messages.from_tensors(tensors, device),
            changed=move_tensor(tensors["changed"], device),
        )

    def deliver(self, tick: int, absent: Array) -> TickState:
        """Drop the deliveries that reach an absent peer now, and those that a newer one from their sender replaces."""
        is_lost = (self.deliveries[:, ARRIVAL] == tick) & absent[self.deliveries[:, RECEIVER]]
        deliveries = self.deliveries[~is_lost]
        has_arrived = deliveries[:, ARRIVAL] <= tick
        waiting = deliveries[has_arrived]
        # Sorted by receiver, sender and tick, the newest delivery of an edge is its last one.
        waiting = waiting[np.lexsort((waiting[:, SENT], waiting[:, SENDER], waiting[:, RECEIVER]))]
        edges = waiting[:, [RECEIVER, SENDER]]
        is_newest = np.ones(len(waiting), dtype=bool)
        is_newest[:-1] = (edges[1:] != edges[:-1]).any(axis=1)
        return replace(self, deliveries=np.concatenate([waiting[is_newest], deliveries[~has_arrived]]))

    def find_full_inboxes(self, tick: int, needed: Array, weights: Matrix) -> tuple[Array, Array]:
        """Return the receivers with needed[N] deliveries from current neighbours, and the indices of these."""
        receivers = self.deliveries[:, RECEIVER]
        is_from_neighbour = entries(weights, receivers, self.deliveries[:, SENDER]) > 0
        is_waiting = (self.deliveries[:, ARRIVAL] <= tick) & is_from_neighbour
        counts = np.bincount(receivers[is_waiting], minlength=len(needed))
        is_full = (counts >= needed) & (counts > 0)
        return np.flatnonzero(is_full), np.flatnonzero(is_waiting & is_full[receivers])

    def remove_deliveries(self, indices: Array) -> TickState:
        """Remove these deliveries, and the messages to which no delivery or pull can refer any more."""
        deliveries = np.delete(self.deliveries, indices, axis=0)
        used_messages = np.union1d(deliveries[:, MESSAGE], self.latest[self.latest != NO_MESSAGE])
        if len(used_messages) == len(self.messages.senders):
            return replace(self, deliveries=deliveries)
        # The remaining messages get new indices.
        deliveries[:, MESSAGE] = np.searchsorted(used_messages, deliveries[:, MESSAGE])
        latest = np.where(self.latest == NO_MESSAGE, NO_MESSAGE, np.searchsorted(used_messages, self.latest))
        return replace(self, latest=latest, deliveries=deliveries, messages=self.messages.select(used_messages))

    def reset_changes(self, peers: Array) -> TickState:
        """Set `changed` to zero for peers that have merged, or have pulled another model."""
        if not len(peers):
            return self
        zeros = make_zero_table(self.changed, len(peers), self.changed.shape[1])
        return replace(self, changed=replace_rows(self.changed, torch.from_numpy(peers), zeros))


def make_zero_table(like: Tensor, rows: int, size: int) -> Tensor:
    """Return zeros [rows, size], which take no memory if the table `like` is spread over the nodes."""
    if isinstance(like, Sharded) and size:
        return Sharded.zeros(((rows, size), like.dtype))
    return like.new_zeros(rows, size)
