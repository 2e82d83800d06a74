"""Gossip messages that miss their round, and are merged in the next one. Checkpoints keep them in between."""

from dataclasses import dataclass

import numpy as np
import torch

from fedgen.clients.gossip.training import Messages
from fedgen.machine.lazy_imports import sparse
from fedgen.network.topology.graph import Matrix, entries, list_edges
from fedgen.parameters import Array, Tensors


@dataclass(frozen=True)
class LateMessages:
    """The late messages of one round.

    Attributes:
        edges: int64[l, 2], the receiver of each late delivery and the index of its message.
        mixing_weights: float64[l], the weights with which they were sent.
        messages: The messages, each of which may be late for several receivers.
    """

    edges: Array
    mixing_weights: Array
    messages: Messages

    @classmethod
    def select(cls, messages: Messages, receivers: Array, senders: Array, mixing_weights: Array) -> LateMessages:
        """Keep those of a round's messages that are late on the edges from senders[l] to receivers[l]."""
        distinct_senders, message_indices = np.unique(senders.astype(np.int64), return_inverse=True)
        edges = np.stack([receivers.astype(np.int64), message_indices], axis=1)
        return cls(edges, mixing_weights, messages.select(distinct_senders))

    def to_tensors(self) -> Tensors:
        if not len(self.edges):
            return {}
        return {
            "edges": torch.from_numpy(self.edges),
            "mixing_weights": torch.from_numpy(self.mixing_weights),
            **self.messages.to_tensors(),
        }

    @classmethod
    def from_tensors(cls, tensors: Tensors, device: torch.device) -> LateMessages:
        """Rebuild the late messages from the result of `to_tensors`, which must not be empty."""
        return cls(tensors["edges"].numpy(), tensors["mixing_weights"].numpy(), Messages.from_tensors(tensors, device))

    def append_to(self, current: Messages, inbox_weights: Matrix, is_absent: Array) -> tuple[Messages, Matrix]:
        """Add the late messages to the next round's.

        A late message counts if its receiver is present, and has no newer message from the sender.

        Args:
            current: That round's messages, one per peer.
            inbox_weights: CSR [N, N], the mixing weights of those that have arrived.
            is_absent: bool[N], the absent peers.

        Returns:
            All m messages, and the mixing weights CSR [N, m] of those that have arrived.
        """
        receivers = self.edges[:, 0]
        message_indices = self.edges[:, 1]
        senders = self.messages.senders[message_indices]
        has_newer = entries(inbox_weights, receivers, senders) != 0
        is_used = ~has_newer & ~is_absent[receivers]

        # The late messages become further columns of the matrix.
        peers = inbox_weights.shape[0]
        current_count = len(current.senders)
        all_weights = np.concatenate([inbox_weights.data, self.mixing_weights[is_used]])
        current_receivers, current_indices = list_edges(inbox_weights)
        rows = np.concatenate([current_receivers, receivers[is_used]])
        columns = np.concatenate([current_indices, current_count + message_indices[is_used]])
        shape = (peers, current_count + len(self.messages.senders))
        all_inbox_weights = sparse.csr_array((all_weights, (rows, columns)), shape=shape)
        all_inbox_weights.sort_indices()
        return current + self.messages, all_inbox_weights
