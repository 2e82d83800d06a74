"""The state of asynchronous gossip between two ticks: who is training, and which messages are in flight.

A delivery is one message on its way to one receiver, or waiting in its inbox. It is a row of six integers.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.peers import Messages
from fedgen.clients.remote import move_tensor
from fedgen.clients.sharded import Sharded, replace_rows
from fedgen.federation.components import Components
from fedgen.parameters import Array, Tensors
from fedgen.topology.graph import entries

ARRIVAL, RECEIVER, SENDER, SENT, MESSAGE, BYTES = range(6)
"""The columns of a delivery: its tick of arrival, two peers, the tick of sending, its message's index, and its size."""

NO_MESSAGE = -1


@dataclass(frozen=True)
class TickState:
    """The state of virtual time. Checkpoints store the fields under these names.

    Attributes:
        due: int64[N], the tick at which each peer's training ends.
        trained: int64[N], how often it has trained.
        latest: int64[N], the index of its last message, which neighbours may pull, or NO_MESSAGE.
        is_silent: bool[N], whether its last training has failed to give a message, so that nobody waits for it.
        deliveries: int64[l, 6].
        mixing_weights: float64[l], the weights with which they were sent.
        messages: The messages to which `latest` and the deliveries refer.
        changed: [N, j], each peer's local update since its last merge. j is 0 unless the rule `sends_change`.
    """

    due: Array
    trained: Array
    latest: Array
    is_silent: Array
    deliveries: Array
    mixing_weights: Array
    messages: Messages
    changed: Tensor

    def to_tensors(self) -> Tensors:
        return {
            "due": torch.from_numpy(self.due),
            "trained": torch.from_numpy(self.trained),
            "latest": torch.from_numpy(self.latest),
            "deliveries": torch.from_numpy(self.deliveries),
            "is_silent": torch.from_numpy(self.is_silent),
            "mixing_weights": torch.from_numpy(self.mixing_weights),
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
            is_silent=tensors["is_silent"].numpy(),
            mixing_weights=tensors["mixing_weights"].numpy(),
            messages=Messages.from_tensors(tensors, device),
            changed=move_tensor(tensors["changed"], device),
        )

    def mark_silent(self, finishing: Array, silent: list[int]) -> TickState:
        """Note which of the peers whose training has ended in this tick are among those without a message."""
        is_silent = self.is_silent.copy()
        is_silent[finishing] = np.isin(finishing, silent)
        return replace(self, is_silent=is_silent)

    def count_arriving_bytes(self, tick: int, absent: Array) -> int:
        """Return the size of the deliveries that reach a present peer in this tick."""
        arrives = (self.deliveries[:, ARRIVAL] == tick) & ~absent[self.deliveries[:, RECEIVER]]
        return int(self.deliveries[arrives, BYTES].sum())

    def deliver(self, tick: int, absent: Array) -> TickState:
        """Empty the inboxes of absent peers, and drop the deliveries that a newer one from their sender replaces."""
        has_arrived = self.deliveries[:, ARRIVAL] <= tick
        waiting = np.flatnonzero(has_arrived & ~absent[self.deliveries[:, RECEIVER]])
        # Sorted by receiver, sender and tick, the newest delivery of an edge is its last one. Within a tick, a pushed
        # message is newer than a pulled one, and has the higher index.
        keys = MESSAGE, SENT, SENDER, RECEIVER
        waiting = waiting[np.lexsort([self.deliveries[waiting, column] for column in keys])]
        edges = self.deliveries[waiting][:, [RECEIVER, SENDER]]
        is_newest = np.ones(len(waiting), dtype=bool)
        is_newest[:-1] = (edges[1:] != edges[:-1]).any(axis=1)
        remaining = np.concatenate([waiting[is_newest], np.flatnonzero(~has_arrived)])
        return replace(self, deliveries=self.deliveries[remaining], mixing_weights=self.mixing_weights[remaining])

    def find_full_inboxes(self, tick: int, needed: Array) -> tuple[Array, Array]:
        """Return the receivers for which needed[N] deliveries are waiting, and the indices of these."""
        receivers = self.deliveries[:, RECEIVER]
        is_waiting = self.deliveries[:, ARRIVAL] <= tick
        counts = np.bincount(receivers[is_waiting], minlength=len(needed))
        is_full = (counts >= needed) & (counts > 0)
        return np.flatnonzero(is_full), np.flatnonzero(is_waiting & is_full[receivers])

    def remove_deliveries(self, indices: Array) -> TickState:
        """Remove these deliveries, and the messages to which no delivery or pull can refer any more."""
        deliveries = np.delete(self.deliveries, indices, axis=0)
        remaining = replace(self, deliveries=deliveries, mixing_weights=np.delete(self.mixing_weights, indices))
        used_messages = np.union1d(deliveries[:, MESSAGE], self.latest[self.latest != NO_MESSAGE])
        if len(used_messages) == len(self.messages.senders):
            return remaining
        # The remaining messages get new indices.
        deliveries[:, MESSAGE] = np.searchsorted(used_messages, deliveries[:, MESSAGE])
        latest = np.where(self.latest == NO_MESSAGE, NO_MESSAGE, np.searchsorted(used_messages, self.latest))
        return replace(remaining, latest=latest, deliveries=deliveries, messages=self.messages.select(used_messages))

    def reset_changes(self, peers: Array) -> TickState:
        """Set `changed` to zero for peers that have merged, or have pulled another model."""
        if not len(peers):
            return self
        zeros = make_zero_table(self.changed, len(peers), self.changed.shape[1])
        return replace(self, changed=replace_rows(self.changed, torch.from_numpy(peers), zeros))


def upgrade_tick_state(tensors: Tensors, federation: Components) -> Tensors:
    """Add what the checkpoints up to version 0.4 lack: the weights and sizes of deliveries, and the silent peers."""
    if "mixing_weights" in tensors:
        return tensors
    deliveries = tensors["deliveries"].numpy()
    weights = np.empty(len(deliveries))
    for tick in np.unique(deliveries[:, SENT]).tolist():
        is_of_tick = deliveries[:, SENT] == tick
        sent = deliveries[is_of_tick]
        weights[is_of_tick] = entries(federation.network.weights(tick), sent[:, RECEIVER], sent[:, SENDER])
    models = tensors["models"]
    # These versions counted a compressed message when it was sent.
    size = 0 if federation.experiment.compresses else models.shape[1] * models.itemsize
    return tensors | {
        "deliveries": torch.from_numpy(np.column_stack([deliveries, np.full(len(deliveries), size)])),
        "mixing_weights": torch.from_numpy(weights),
        "is_silent": torch.zeros(len(tensors["due"]), dtype=torch.bool),
    }


def make_zero_table(like: Tensor, rows: int, size: int) -> Tensor:
    """Return zeros [rows, size], which take no memory if the table `like` is spread over the nodes."""
    if isinstance(like, Sharded) and size:
        return Sharded.zeros(((rows, size), like.dtype))
    return like.new_zeros(rows, size)
