"""The simulated network of synchronous gossip, which delivers a message in its round, in the next one, or never."""

from dataclasses import dataclass

import numpy as np

from fedgen.machine.lazy_imports import sparse
from fedgen.network.topology.graph import Matrix, list_edges
from fedgen.parameters import Array
from fedgen.server.rounds.gossip.message_bytes import Transfers
from fedgen.server.rounds.gossip.peer_clock import PeerClock
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining
from fedgen.server.rounds.session import Session


@dataclass(frozen=True)
class Deliveries:
    """What the network has done with the messages of a round.

    Attributes:
        inbox_weights: CSR [N, N], the mixing weights of the messages that arrive now, with a row per receiver.
        late_receivers, late_senders, late_weights: [l], the edges on which a message arrives in the next round, and
            their mixing weights.
        transfers: All messages that were sent, with their sizes.
    """

    inbox_weights: Matrix
    late_receivers: Array
    late_senders: Array
    late_weights: Array
    transfers: Transfers


def deliver_messages(
    session: Session, trained: PeersAfterTraining, is_absent: Array, simulated_clock: PeerClock
) -> Deliveries:
    """Decide for every edge of the graph what happens to its message. is_absent bool[N] marks the absent peers."""
    network = session.federation.network
    round = session.run_state.round
    graph_weights = network.weights(round)

    # 1. Only the edges with a sender count. From here on, every array has one entry for each of these.
    all_receivers, all_senders = list_edges(graph_weights)
    is_sent = ~is_absent[all_senders]
    if trained.non_senders:
        is_sent &= ~np.isin(all_senders, trained.non_senders)
    receivers = all_receivers[is_sent]
    senders = all_senders[is_sent]
    mixing_weights = graph_weights.data[is_sent]

    # 2. A message is lost at random, or because it misses the simulated deadline.
    is_lost = network.draw_lost(round, receivers, senders)
    is_receiver_present = ~is_absent[receivers]
    transfers = Transfers.of(session, trained, receivers, senders, arrives=is_receiver_present & ~is_lost)
    timely_transfers = simulated_clock.wait_for_messages(transfers)
    is_lost |= transfers.arrives & ~timely_transfers.arrives

    # 3. Of the others, some are late. Those are kept even for an absent receiver, which may be back in the next round.
    is_late = network.draw_late(round, receivers, senders) & ~is_lost
    arrives = is_receiver_present & ~is_lost & ~is_late
    inbox_weights = graph_weights
    if arrives.sum() < graph_weights.nnz:
        edges = (receivers[arrives], senders[arrives])
        inbox_weights = sparse.csr_array((mixing_weights[arrives], edges), shape=graph_weights.shape)
    return Deliveries(
        inbox_weights=inbox_weights,
        late_receivers=receivers[is_late],
        late_senders=senders[is_late],
        late_weights=mixing_weights[is_late],
        transfers=timely_transfers,
    )
