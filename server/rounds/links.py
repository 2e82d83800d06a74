"""The sizes of gossip messages, edge by edge."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch

from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.peer_training import PeersAfterTraining

BEHIND = "behind"
"""The edges whose receiver lacks the sender's public model, as receiver * N + sender."""


@dataclass(frozen=True)
class Links:
    """The messages of a round from senders[e] to receivers[e], with their sizes[e] in bytes and arrive bool[e].

    A compressed message is a difference from the sender's public model. A receiver that has missed a message no longer
    has that model, and gets it uncompressed with the next one. `behind` lists these edges.
    """

    receivers: Array
    senders: Array
    sizes: Array
    arrive: Array
    behind: Array

    @classmethod
    def of(
        cls, session: Session, trained_peers: PeersAfterTraining, receivers: Array, senders: Array, arrive: Array
    ) -> Links:
        federation, models = session.federation, trained_peers.sent.models
        full_sizes = np.full(len(senders), models.shape[1] * models.itemsize, np.int64)
        if not federation.experiment.compresses:
            return cls(receivers, senders, full_sizes, arrive, np.empty(0, np.int64))
        if BEHIND in session.run_state.schedule:
            behind = session.run_state.schedule[BEHIND].numpy()
        else:  # initial models follow from the seed, but an asynchronous peer may merge before it first sends
            behind = _edges_of(session, np.full(len(models), federation.experiment.gossip.clock == "events"))
        compressed_sizes = np.zeros(len(models), np.int64)
        compressed_sizes[list(trained_peers.sizes)] = list(trained_peers.sizes.values())
        is_uncompressed = np.isin(_edge_ids(receivers, senders, len(models)), behind)
        return cls(receivers, senders, np.where(is_uncompressed, full_sizes, compressed_sizes[senders]), arrive, behind)

    def state(self, session: Session, is_away: Array) -> Tensors:
        """Return what the next round needs. The edges of absent peers, is_away bool[N], fall behind too."""
        if not session.federation.experiment.compresses:
            return {}
        edges = _edge_ids(self.receivers, self.senders, len(is_away))
        still_behind = np.setdiff1d(self.behind, edges[self.arrive])
        missed = [still_behind, edges[~self.arrive], _edges_of(session, is_away)]
        return {BEHIND: torch.from_numpy(np.unique(np.concatenate(missed)))}


def _edges_of(session: Session, peers: Array) -> Array:
    """Return the ids of the edges from or to the peers that bool[N] marks."""
    graph = session.federation.network.graph(0).in_weights.tocoo()
    return np.extract(peers[graph.row] | peers[graph.col], _edge_ids(graph.row, graph.col, len(peers)))


def _edge_ids(receivers: Array, senders: Array, peer_count: int) -> Array:
    ids: Array = receivers.astype(np.int64) * peer_count + senders
    return ids
