"""The state of asynchronous gossip between two ticks: who is training, and which messages are in flight.

A *message* is a model that a peer has sent, and is stored once. A *delivery* is a row of six integers that addresses it
to one receiver. For example, [7, 2, 0, 5, 3, 400] says that in tick 7, peer 2 receives what peer 0 has sent in tick 5:
the message with index 3, which has 400 bytes.

Inboxes are not stored separately. From its tick of arrival, a delivery is *waiting* in its receiver's inbox. In each
tick, `deliver` discards the waiting deliveries that are of no use, `find_full_inboxes` selects those to merge, and
`remove_deliveries` removes these after the merge.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.gossip.training import Messages
from fedgen.clients.remote_tensors import move_tensor
from fedgen.clients.sharded_tables import Sharded, replace_rows
from fedgen.parameters import Array, Tensors

DELIVERY_COLUMNS = 6
ARRIVAL_TICK, RECEIVER, SENDER, SENT_TICK, MESSAGE_INDEX, BYTES = range(DELIVERY_COLUMNS)
"""The columns of a delivery: its tick of arrival, two peers, the tick of sending, its message's index, and its size."""

NO_MESSAGE = -1


@dataclass(frozen=True)
class TickState:
    """The state of the N peers and of the l deliveries.

    Attributes:
        due_ticks: int64[N], the tick at which each peer's training ends.
        training_counts: int64[N], how often it has trained.
        latest_messages: int64[N], the index of its last message, which neighbours may pull, or NO_MESSAGE.
        is_silent: bool[N], whether its last training has failed to give a message, so that nobody waits for it.
        deliveries: int64[l, 6].
        mixing_weights: float64[l], the weights with which they were sent.
        messages: The messages to which `latest_messages` and the deliveries refer.
        local_updates: Each peer's change by training since its last merge, for a rule such as Delta-Sum that sends it
            with the model. For other rules it has no columns.
    """

    due_ticks: Array
    training_counts: Array
    latest_messages: Array
    is_silent: Array
    deliveries: Array
    mixing_weights: Array
    messages: Messages
    local_updates: Tensor

    def to_tensors(self) -> Tensors:
        """Return the fields under the names that checkpoints use."""
        return {
            "due": torch.from_numpy(self.due_ticks),
            "trained": torch.from_numpy(self.training_counts),
            "latest": torch.from_numpy(self.latest_messages),
            "deliveries": torch.from_numpy(self.deliveries),
            "is_silent": torch.from_numpy(self.is_silent),
            "mixing_weights": torch.from_numpy(self.mixing_weights),
            "changed": self.local_updates,
            **self.messages.to_tensors(),
        }

    @classmethod
    def from_tensors(cls, tensors: Tensors, device: torch.device) -> TickState:
        return cls(
            due_ticks=tensors["due"].numpy(),
            training_counts=tensors["trained"].numpy(),
            latest_messages=tensors["latest"].numpy(),
            deliveries=tensors["deliveries"].numpy(),
            is_silent=tensors["is_silent"].numpy(),
            mixing_weights=tensors["mixing_weights"].numpy(),
            messages=Messages.from_tensors(tensors, device),
            local_updates=move_tensor(tensors["changed"], device),
        )

    def mark_silent(self, training_peers: Array, non_senders: list[int]) -> TickState:
        """Record for each peer whose training ends in this tick whether it has failed to send a message."""
        is_silent = self.is_silent.copy()
        is_silent[training_peers] = np.isin(training_peers, non_senders)
        return replace(self, is_silent=is_silent)

    def count_arriving_bytes(self, tick: int, is_absent: Array) -> int:
        """Return the size of the deliveries that reach a present peer in this tick."""
        arrives = (self.deliveries[:, ARRIVAL_TICK] == tick) & ~is_absent[self.deliveries[:, RECEIVER]]
        return int(self.deliveries[arrives, BYTES].sum())

    def deliver(self, tick: int, is_absent: Array) -> TickState:
        """Empty the inboxes of absent peers, and drop the deliveries that a newer one from their sender replaces."""
        has_arrived = self.deliveries[:, ARRIVAL_TICK] <= tick
        waiting = np.flatnonzero(has_arrived & ~is_absent[self.deliveries[:, RECEIVER]])
        in_flight = np.flatnonzero(~has_arrived)
        remaining = np.concatenate([self._select_newest_per_edge(waiting), in_flight])
        return replace(self, deliveries=self.deliveries[remaining], mixing_weights=self.mixing_weights[remaining])

    def _select_newest_per_edge(self, indices: Array) -> Array:
        """Of the deliveries with these indices, select the newest for each pair of receiver and sender."""
        # Of two from one tick, a pushed and a pulled message, the newer has the higher message index.
        keys = [self.deliveries[indices, column] for column in (MESSAGE_INDEX, SENT_TICK, SENDER, RECEIVER)]
        ordered = indices[np.lexsort(keys)]  # the last key is the primary one
        edges = self.deliveries[ordered][:, [RECEIVER, SENDER]]
        is_last_of_edge = np.ones(len(ordered), dtype=bool)
        is_last_of_edge[:-1] = (edges[:-1] != edges[1:]).any(axis=1)  # the next delivery has another edge
        newest: Array = ordered[is_last_of_edge]
        return newest

    def find_full_inboxes(self, tick: int, needed: Array) -> tuple[Array, Array]:
        """Return the receivers for which needed[N] deliveries are waiting, and the indices of these deliveries."""
        receivers = self.deliveries[:, RECEIVER]
        is_waiting = self.deliveries[:, ARRIVAL_TICK] <= tick
        counts = np.bincount(receivers[is_waiting], minlength=len(needed))
        is_full = (counts >= needed) & (counts > 0)
        return np.flatnonzero(is_full), np.flatnonzero(is_waiting & is_full[receivers])

    def remove_deliveries(self, indices: Array) -> TickState:
        """Remove these deliveries, and the messages to which no delivery or pull can refer any more."""
        deliveries = np.delete(self.deliveries, indices, axis=0)
        remaining = replace(self, deliveries=deliveries, mixing_weights=np.delete(self.mixing_weights, indices))
        return remaining._drop_unused_messages()

    def _drop_unused_messages(self) -> TickState:
        has_latest = self.latest_messages != NO_MESSAGE
        used_messages = np.union1d(self.deliveries[:, MESSAGE_INDEX], self.latest_messages[has_latest])
        if len(used_messages) == len(self.messages.senders):
            return self
        # The new index of a message is its position in `used_messages`.
        deliveries = self.deliveries.copy()
        deliveries[:, MESSAGE_INDEX] = np.searchsorted(used_messages, deliveries[:, MESSAGE_INDEX])
        latest_messages = np.where(has_latest, np.searchsorted(used_messages, self.latest_messages), NO_MESSAGE)
        messages = self.messages.select(used_messages)
        return replace(self, latest_messages=latest_messages, deliveries=deliveries, messages=messages)

    def reset_local_updates(self, peers: Array) -> TickState:
        """Set `local_updates` to zero for peers that have merged, or have refreshed their model."""
        if not len(peers):
            return self
        zeros = make_zero_table(self.local_updates, len(peers), self.local_updates.shape[1])
        return replace(self, local_updates=replace_rows(self.local_updates, torch.from_numpy(peers), zeros))


def make_zero_table(like: Tensor, rows: int, size: int) -> Tensor:
    """Return zeros [rows, size], which take no memory if the table `like` is spread over the nodes."""
    if isinstance(like, Sharded) and size:
        return Sharded.zeros(((rows, size), like.dtype))
    return like.new_zeros(rows, size)
