"""The simulated network on which SPSA's peers flood their messages: its graphs, losses, attackers and time.

`flooding.py` has the protocol, and defines its terms. A *forger* is a Byzantine peer that alters the messages which it
forwards, so that its neighbours drop them. An *equivocating* peer signs two conflicting messages for one step.
"""

from dataclasses import dataclass, replace
from math import ceil

import numpy as np
import torch

from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.network.topology.graph import Graph, list_edges
from fedgen.parameters import Array
from fedgen.server.rounds.gossip.peer_clock import PeerClock
from fedgen.spsa.gossip.flooding import SIGNATURE_BYTES, Flood, Hop

MOST_DRAIN_HOPS_PER_PEER = 1000
"""The number of hops per peer after which `drain` gives up."""

STEP_BYTES = 1
"""The size of a message's step, which it states as the difference from the step in the packet's header."""


def check_connectivity(federation: Federation) -> None:
    """Refuse a static graph that forgers or equivocating peers would cut in two."""
    graph = federation.network.graph(0)
    is_byzantine = federation.byzantine.numpy()
    attackers_equivocate = federation.experiment.byzantine.per_neighbour
    if not is_byzantine.any() or not (attackers_equivocate or _attackers_forge(federation)):
        return
    honest_peers = np.flatnonzero(~is_byzantine)
    groups = Graph(graph.in_weights[honest_peers][:, honest_peers]).parts()
    if federation.network.static and len(groups) > 1:
        raise SettingError(
            f"the Byzantine peers cut the honest ones into {len(groups)} groups, and no protocol can then make "
            "them agree; give gossip.topology more edges, or lower byzantine.clients"
        )


def mark_required_receivers(federation: Federation) -> Array:
    """Return bool[N], the peers that must get every message.

    Permanent forgers are exempt, because all their neighbours may be forgers too, who deliver nothing.
    """
    attackers_are_permanent = not federation.experiment.byzantine.redraw
    if attackers_are_permanent and _attackers_forge(federation):
        is_honest: Array = ~federation.byzantine.numpy()
        return is_honest
    return np.ones(federation.network.peers, bool)


def _attackers_forge(federation: Federation) -> bool:
    return bool(federation.attack.forger())


@dataclass(frozen=True)
class FloodingNetwork:
    """The network in one round. `payload_bytes` is the size of the numbers in a message."""

    federation: Federation
    round: int
    clock: PeerClock
    payload_bytes: int

    def spread(self, flood: Flood, is_absent: Array) -> Flood:
        """Forward messages for the `gossip.hops` hops of a round, without the peers of is_absent bool[N]."""
        for hop_number in range(self.federation.experiment.gossip.hops):
            flood = self._advance(flood, self._draw_hop(self.round, hop_number, is_absent))
        return flood

    def drain(self, flood: Flood) -> Flood:
        """At the end of a run, go on with all peers present until each has every message that the log has."""
        must_receive_all = mark_required_receivers(self.federation)
        peer_count = self.federation.network.peers
        nobody = np.zeros(peer_count, bool)
        flood = replace(
            flood, is_in_sync=np.zeros_like(flood.is_in_sync)
        )  # every peer asks each neighbour for a repair
        for hop_count in range(MOST_DRAIN_HOPS_PER_PEER * peer_count):
            has_message = flood.known[must_receive_all]
            if has_message.all():
                return flood
            later_round = self.round + 1 + hop_count  # each hop has the graph and the losses of a further round
            hop = self._draw_hop(later_round, hop_number=0, is_absent=nobody)
            # Once the required receivers agree, only forgers have the missing messages. These are valid and in the log,
            # so the forgers now release them, as a real attacker could.
            is_known_to_all_or_none = has_message.all(0) | ~has_message.any(0)
            do_all_agree = is_known_to_all_or_none.all()
            if do_all_agree:
                hop = replace(hop, forged=np.zeros_like(hop.forged))
            flood = self._advance(flood, hop)
        if not flood.known[must_receive_all].all():
            raise FedgenError(
                f"the peers still lack messages after {MOST_DRAIN_HOPS_PER_PEER * peer_count} further hops: the graphs "
                "of gossip.topology do not connect the honest peers, or faults.loss is too high"
            )
        return flood

    def count_setup_traffic(self, flood: Flood, senders: Array, payload_bytes: int) -> Flood:
        """Add to the flood's traffic that of delivering one message of each of senders[n] to all peers."""
        no_contents = np.zeros((len(senders), flood.contents.shape[1]), np.int64)
        in_flight = flood.with_messages(self.round, senders, np.zeros_like(senders), no_contents)
        delivered = replace(self, payload_bytes=payload_bytes).drain(in_flight)
        return replace(flood, sent=delivered.sent, arrived=delivered.arrived)

    def _advance(self, flood: Flood, hop: Hop) -> Flood:
        """Return the flood after a hop, and advance the simulated time by its slowest transfer."""
        next_flood = flood.advance(hop)
        self.clock.wait_for_hop(link_bytes=next_flood.sent - flood.sent)
        return next_flood

    def _draw_hop(self, round: int, hop_number: int, is_absent: Array) -> Hop:
        """Draw the conditions of a hop. A late packet is requested again like a lost one."""
        network = self.federation.network
        receivers, senders = list_edges(network.graph(round).in_weights)
        are_both_present = ~is_absent[receivers] & ~is_absent[senders]
        receivers = receivers[are_both_present]
        senders = senders[are_both_present].astype(np.int64)
        failure_probability = 1 - (1 - network.loss) * (1 - network.late)
        is_sender_byzantine = self.federation.byzantine_among(torch.from_numpy(senders), round).numpy()
        return Hop(
            receivers=receivers,
            senders=senders,
            fails=network.draw_edge_events(f"flood.{hop_number}", failure_probability, round, receivers, senders),
            forged=is_sender_byzantine & _attackers_forge(self.federation),
            message_bytes=self._count_message_bytes(),
        )

    def _count_message_bytes(self) -> int:
        """Return the size of a message: its step, its origin, its numbers, and perhaps a signature."""
        experiment = self.federation.experiment
        origin_bits = (self.federation.network.peers - 1).bit_length()
        unsigned_bytes = STEP_BYTES + max(1, ceil(origin_bits / 8)) + self.payload_bytes
        is_signed = experiment.gossip.signatures
        if is_signed is None:
            is_signed = bool(experiment.byzantine.clients)
        return unsigned_bytes + SIGNATURE_BYTES if is_signed else unsigned_bytes
