"""Simulated time in gossip, from the same simulated devices as with a server.

Names that end in `_s` are times in seconds. There are N peers.
"""

from dataclasses import replace
from math import inf

import numpy as np

from fedgen.parameters import Array
from fedgen.server.rounds.gossip.message_bytes import Transfers
from fedgen.server.rounds.gossip.rejoin import Refreshes
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.simulated_clock import NOW, float64_tensor, read_clock_s, with_simulated_time
from fedgen.tracking.record import RoundRecord

MIN_ONLINE_PEERS = 2
"""A round begins only when so many peers are online, as one alone has nobody to talk to."""


class PeerClock:
    """Measures how long one round takes. In an experiment without simulated time, it changes nothing.

    A loop creates a clock for each round, makes the following calls in this order, and then calls `commit`:

    - synchronous gossip: `begin_round`, `wait_for_messages`, `wait_for_refreshes`.
    - SPSA without a server: `begin_round`, then `wait_for_hop` each time that messages are forwarded.
    - asynchronous gossip, whose rounds are *ticks* of a fixed length: `begin_tick`, `remove_dropouts`.
    - an exchange before round 0: `wait_for_setup`.
    """

    def __init__(self, session: Session) -> None:
        federation = session.federation
        self._session = session
        self._federation = federation
        self._round = session.run_state.round
        self._is_simulated = federation.experiment.timed
        self._deadline_s = federation.experiment.virtual_time.deadline_s or inf
        self._start_s = read_clock_s(session)
        self._duration_s = 0.0
        self._late_count = 0
        self._dropout_count = 0
        if self._is_simulated:
            self._wait_for_generator()

    def _wait_for_generator(self) -> None:
        """Delay the start until the slowest peer has the generator of `data.synthetic`, if one is sent now."""
        size_bytes = self._federation.download_bytes(self._round)
        if size_bytes:
            seconds_per_byte = float(self._federation.devices.down_s.max())
            self._start_s += size_bytes * seconds_per_byte

    def begin_round(self) -> tuple[Array, Array]:
        """Wait for the local training. Return the peers that are away, and those that are absent, each as bool[N].

        A peer is away if it has left the network or is offline. It is absent if it takes no part in the round: it is
        away, drops out or misses the deadline. Asynchronous gossip has other causes of absence (`asynchronous/`).
        """
        is_away = self._federation.participants.find_away(self._round)
        if not self._is_simulated:
            return is_away, is_away
        devices = self._federation.devices
        self._start_s = devices.when_online(self._start_s, wanted=~is_away, count=MIN_ONLINE_PEERS)
        is_offline = devices.online_s(self._start_s) == 0
        is_away = is_away | is_offline
        training_peers = np.flatnonzero(~is_away)

        # These arrays have one entry for each of the training peers. `interrupted_s` is infinite for most.
        training_s = devices.training_s[training_peers]
        interrupted_s = devices.interrupted_s(training_peers, self._round, self._start_s, training_s)
        working_s = np.minimum(training_s, interrupted_s)
        misses_deadline = working_s > self._deadline_s
        drops_out = (interrupted_s < inf) & ~misses_deadline

        self._late_count = int(misses_deadline.sum())
        self._dropout_count = int(drops_out.sum())
        self._duration_s = min(self._deadline_s, float(working_s.max(initial=0)))
        is_absent = np.ones(len(is_away), bool)
        is_absent[training_peers] = misses_deadline | drops_out
        return is_away, is_absent

    def wait_for_messages(self, transfers: Transfers) -> Transfers:
        """Extend the round until its last message arrives. In the result, those after the deadline do not arrive."""
        if not self._is_simulated:
            return transfers
        devices = self._federation.devices
        arrival_s = devices.training_s[transfers.senders] + devices.transfer_s(
            transfers.receivers, transfers.senders, transfers.sizes
        )
        last_arrival_s = float(arrival_s[transfers.arrives].max(initial=0))
        self._duration_s = min(self._deadline_s, max(self._duration_s, last_arrival_s))
        return replace(transfers, arrives=transfers.arrives & (arrival_s <= self._deadline_s))

    def wait_for_refreshes(self, refreshes: Refreshes) -> None:
        """Extend the round by the time in which returning peers have fetched models. No deadline applies to that."""
        if self._is_simulated:
            transfer_s = self._federation.devices.transfer_s(refreshes.receivers, refreshes.senders, refreshes.sizes)
            self._duration_s += float(transfer_s.max(initial=0))

    def wait_for_hop(self, link_bytes: Array) -> None:
        """Extend the round by the slowest of simultaneous transfers, given as link_bytes[receiver, sender]."""
        if not self._is_simulated:
            return
        receivers, senders = np.nonzero(link_bytes)
        transfer_s = self._federation.devices.transfer_s(receivers, senders, link_bytes[receivers, senders])
        self._duration_s += float(transfer_s.max(initial=0))

    def wait_for_setup(self, size_bytes: int) -> None:
        """Wait until every peer has taken one local step, and has sent `size_bytes` to each neighbour."""
        if not self._is_simulated:
            return
        devices = self._federation.devices
        edges = self._federation.network.graph(0).in_weights.tocoo()
        transfer_s = devices.transfer_s(edges.row, edges.col, np.full(edges.nnz, size_bytes))
        self._duration_s = float(devices.step_s.max() + transfer_s.max(initial=0))

    def begin_tick(self) -> Array:
        """Let one tick pass, and return bool[N], the peers that are away in it."""
        is_away = self._federation.participants.find_away(self._round)
        if not self._is_simulated:
            return is_away
        self._duration_s = self._federation.experiment.virtual_time.tick_s or 1.0
        is_offline = self._federation.devices.online_s(self._start_s) == 0
        is_away_or_offline: Array = is_away | is_offline
        return is_away_or_offline

    def remove_dropouts(self, peers: Array) -> Array:
        """Given the peers whose training ends in this tick, return those that have not dropped out."""
        if not self._is_simulated:
            return peers
        no_remaining_work_s = np.zeros(len(peers))
        interrupted_s = self._federation.devices.interrupted_s(peers, self._round, self._start_s, no_remaining_work_s)
        drops_out = interrupted_s < inf
        self._dropout_count = int(drops_out.sum())
        return np.extract(~drops_out, peers)

    def commit(self, record: RoundRecord) -> RoundRecord:
        """Store the time at the end of the round in the run state's `schedule`, and add it to the record."""
        if not self._is_simulated:
            return record
        end_s = self._start_s + self._duration_s
        run_state = self._session.run_state
        run_state.schedule = {**run_state.schedule, NOW: float64_tensor(end_s)}
        return with_simulated_time(record, end_s, self._late_count, self._dropout_count)
