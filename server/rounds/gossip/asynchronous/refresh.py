"""Lets peers return to asynchronous gossip, in which fetching a model takes time. There are N peers.

A peer is *away* while it has left the network or is offline. Back again, it *refreshes* its outdated model from its
neighbours, and is *absent* until their answers have arrived. For example, a peer that is away in ticks 3 and 4 begins
its refresh in tick 5. If the answers take two ticks, it is absent in ticks 3 to 6, and *has returned* in tick 7.
"""

from dataclasses import dataclass

import numpy as np

from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.parameters import Array
from fedgen.server.rounds.gossip.asynchronous.durations import seconds_to_ticks
from fedgen.server.rounds.gossip.asynchronous.link_queues import LinkQueues
from fedgen.server.rounds.gossip.loop import broadcast_after_refreshes
from fedgen.server.rounds.gossip.rejoin import Refreshes, refresh_models
from fedgen.server.rounds.presence import PeerPresence
from fedgen.server.rounds.session import Session
from fedgen.tracking.record import Traffic


@dataclass(frozen=True)
class PeersAfterRefresh:
    """The peers at the start of a tick.

    Attributes:
        broadcast: The broadcast from which they train, with the refreshed models.
        is_absent: bool[N], the peers that are away, or still wait for their refresh.
        has_returned: bool[N], those that take part again from this tick on.
        traffic: The bytes of the refreshes that are sent, and that arrive, in this tick.
    """

    broadcast: Broadcast
    is_absent: Array
    has_returned: Array
    traffic: Traffic


def refresh_outdated_peers(
    session: Session, broadcast: Broadcast, presence: PeerPresence, queues: LinkQueues, is_away: Array
) -> PeersAfterRefresh:
    """Compute the new models at once, and note in `queues.refresh_tick` when their transfers end."""
    tick = session.run_state.round
    has_refresh_under_way = queues.refresh_tick >= tick
    begins_refresh = presence.is_outdated & ~is_away & ~has_refresh_under_way
    can_answer = presence.find_members(is_away)  # the peers that have trained and are up to date
    state, refreshes = refresh_models(session.peer_storage, session.run_state.state, tick, begins_refresh, can_answer)
    _enqueue_refreshes(session.federation, tick, queues, refreshes)

    refresh_arrival_tick = queues.refresh_tick  # it now includes the refreshes that have just begun
    is_absent = is_away | (refresh_arrival_tick > tick)
    has_returned = presence.is_outdated & ~is_absent
    if (begins_refresh | has_returned).any():
        broadcast = broadcast_after_refreshes(session, state, has_returned)
    receives_refresh = (refresh_arrival_tick == tick) & ~is_absent
    traffic = Traffic(up=int(refreshes.sizes.sum()), down=int(queues.refresh_bytes[receives_refresh].sum()))
    return PeersAfterRefresh(broadcast, is_absent, has_returned, traffic)


def _enqueue_refreshes(federation: Federation, tick: int, queues: LinkQueues, refreshes: Refreshes) -> None:
    """Put the answers on the links. For each receiver, note the tick of its last answer and their total size."""
    arrival_s, _ = queues.enqueue(federation.devices, refreshes.receivers, refreshes.senders, refreshes.sizes)
    np.maximum.at(queues.refresh_tick, refreshes.receivers, tick + seconds_to_ticks(federation, arrival_s))
    queues.refresh_bytes[refreshes.receivers] = 0
    np.add.at(queues.refresh_bytes, refreshes.receivers, refreshes.sizes)
