"""The sizes of gossip messages, edge by edge.

With compression, the neighbours of a peer hold a *public* copy of its model, and a message is a compressed difference
from that copy. An edge is *out of sync* if its receiver has missed a message, so that its copy is wrong. The next
message on such an edge is the whole, uncompressed model. Among N peers, an edge has the id receiver * N + sender.
"""

from dataclasses import dataclass

import numpy as np
import torch

from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining
from fedgen.server.rounds.session import Session

OUT_OF_SYNC = "behind"
"""The name in `RunState.schedule` of the ids of the edges that are out of sync."""


@dataclass(frozen=True)
class Transfers:
    """The e messages of a round.

    Attributes:
        receivers, senders: [e], the peers at the two ends.
        sizes: [e], the bytes of each message.
        arrives: bool[e], whether it reaches its receiver.
        out_of_sync: The ids of the edges that were out of sync before this round.
    """

    receivers: Array
    senders: Array
    sizes: Array
    arrives: Array
    out_of_sync: Array

    @classmethod
    def of(
        cls, session: Session, trained_peers: PeersAfterTraining, receivers: Array, senders: Array, arrives: Array
    ) -> Transfers:
        """Find the sizes of the messages that these senders[e] send after their training."""
        federation = session.federation
        models = trained_peers.sent.models
        full_sizes = np.full(len(senders), models.shape[1] * models.itemsize, np.int64)
        if not federation.experiment.compresses:
            return cls(receivers, senders, full_sizes, arrives, out_of_sync=np.empty(0, np.int64))
        out_of_sync = _load_out_of_sync(session, peer_count=len(models))
        compressed_sizes = np.zeros(len(models), np.int64)
        bytes_by_sender = trained_peers.sizes
        compressed_sizes[list(bytes_by_sender.keys())] = list(bytes_by_sender.values())
        is_uncompressed = np.isin(_edge_ids(receivers, senders, len(models)), out_of_sync)
        sizes = np.where(is_uncompressed, full_sizes, compressed_sizes[senders])
        return cls(receivers, senders, sizes, arrives, out_of_sync)

    def next_state(self, session: Session, is_away: Array) -> Tensors:
        """Return the edges that are out of sync after this round, including those of the peers in is_away bool[N]."""
        if not session.federation.experiment.compresses:
            return {}
        edges = _edge_ids(self.receivers, self.senders, len(is_away))
        still_out_of_sync = np.setdiff1d(self.out_of_sync, edges[self.arrives])
        missed = [still_out_of_sync, edges[~self.arrives], _edges_of(session, is_away)]
        return {OUT_OF_SYNC: torch.from_numpy(np.unique(np.concatenate(missed)))}


def _load_out_of_sync(session: Session, peer_count: int) -> Array:
    """Return the ids of the edges that are out of sync before this round."""
    if OUT_OF_SYNC in session.run_state.schedule:
        return session.run_state.schedule[OUT_OF_SYNC].numpy()
    is_asynchronous = session.federation.experiment.gossip.clock == "events"
    if is_asynchronous:  # any peer may have merged before it first sends
        return _edges_of(session, np.ones(peer_count, bool))
    return np.empty(0, np.int64)  # the neighbours know each other's initial models from the seed


def _edges_of(session: Session, is_selected: Array) -> Array:
    """Return the ids of the edges from or to the peers that is_selected bool[N] marks."""
    graph = session.federation.network.graph(0).in_weights.tocoo()
    receivers = graph.row
    senders = graph.col
    has_selected_end = is_selected[receivers] | is_selected[senders]
    return _edge_ids(receivers[has_selected_end], senders[has_selected_end], peer_count=len(is_selected))


def _edge_ids(receivers: Array, senders: Array, peer_count: int) -> Array:
    ids: Array = receivers.astype(np.int64) * peer_count + senders
    return ids
