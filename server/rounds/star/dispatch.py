"""Decides to which clients the server sends the model, and which of their updates arrive in simulated time.

For each round, `loop.py` creates a `Dispatch`, trains its `blocks`, and then calls `finish`. That returns the next
`RunState.schedule`: a dictionary of tensors that carries the simulated clock and the selection's memory between rounds.

A *flight* is one client's work, from the moment at which the server sends it the model. Its *fate* is how that ends.
Names that end in `_s` are simulated seconds.
"""

from dataclasses import dataclass
from math import ceil, inf

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts import Broadcast
from fedgen.federation.scheduling import resampled_by
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.exchange.collect_results import NO_CLIENTS
from fedgen.server.rounds.exchange.outcome import Outcome
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.simulated_clock import NOW, float64_tensor, read_clock_s, with_simulated_time
from fedgen.server.rounds.star.client_selector import ClientSelector, Polls
from fedgen.server.rounds.star.client_timing import UPLOAD_BYTES, ClientTiming
from fedgen.server.rounds.star.message_bytes import message_sizes, row_bytes, static_bytes
from fedgen.tracking.record import RoundRecord

ARRIVES, LOST, LATE = range(3)
"""The fates of a flight: the update arrives, the client drops out, or it misses the deadline."""


@dataclass(frozen=True)
class Flights:
    """Clients[n] that were sent the model, with the times ends_s[n] and the fates[n] with which their work ends."""

    clients: Array
    ends_s: Array
    fates: Array


class Dispatch:
    """A synchronous round without a clock and with uniform sampling.

    Attributes:
        blocks: The clients whose updates reach the server, in the blocks in which they train.
        download_count: The number of copies of the broadcast that the server sends.
    """

    def __init__(self, session: Session, broadcast: Broadcast) -> None:
        self.session = session
        self.broadcast = broadcast
        self.blocks = self._sample_cohort()
        self.download_count = sum(map(len, self.blocks))

    def _sample_cohort(self) -> list[Tensor]:
        federation = self.session.federation
        # The replies of a setup exchange may be much larger than a model, so their size limits that of a block.
        reply_bytes = 0 if self.broadcast.phase == "train" else row_bytes(self.broadcast, federation.method.layout)
        return federation.cohort(self.session.run_state.round, self.broadcast.everyone, reply_bytes)

    def training_session(self) -> Session:
        """Return the session with which the exchange trains the blocks."""
        return self.session

    def finish(self, outcome: Outcome) -> Tensors:
        """End the round, and return the schedule that the run commits."""
        return self.session.run_state.schedule

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        """Add the simulated time, if there is one, to the record of a round that has ended."""
        return record


class TimedDispatch(Dispatch):
    """A synchronous round with client selection and simulated time.

    The round ends when a cohort of updates has arrived, when no client is working any more, or at the deadline. The
    flights are simulated first, so that only the clients whose updates count have to be trained.

    For example, the cohort is 2, and the server sends the model to 4 clients. One drops out after 1 s, and the others
    need 2, 3 and 5 s. The first two arrivals are *accepted* and trained, and the round ends after 3 s. One client
    counts as lost. The slowest counts as late although its fate is ARRIVES, because the server no longer waits for it.

    The subclass in `fedbuff.py` replaces `choose_blocks`, and uses `find_present` and `start_flights` for that.

    Attributes:
        now_s: The simulated time at which the model is sent. `finish` advances it to the end of the round.
        lost_count, late_count: The numbers of clients that have dropped out, and whose update came too late.
    """

    def __init__(self, session: Session, broadcast: Broadcast) -> None:
        self.session = session
        self.broadcast = broadcast
        self.federation = session.federation
        self.devices = self.federation.devices
        self.round = session.run_state.round
        self.download_count = 0
        self.lost_count = 0
        self.late_count = 0
        self._timing = ClientTiming(session, broadcast)
        self._selector = ClientSelector(session, self._timing)
        self._accepted = Flights(clients=NO_CLIENTS.numpy(), ends_s=np.empty(0), fates=np.empty(0))

        # Some tensors are sent only once, before round 0. That round waits until the slowest client has them.
        one_time_bytes = static_bytes(broadcast, self.round) + self.federation.download_bytes(self.round)
        slowest_s_per_byte = float(self.devices.down_s.max())
        self.now_s = read_clock_s(session) + one_time_bytes * slowest_s_per_byte
        self._earliest_end_s = self.now_s  # the round ends then, or with the last accepted update if that is later
        self.blocks = self._ask_everyone() if broadcast.everyone else self.choose_blocks()

    def _ask_everyone(self) -> list[Tensor]:
        """Return the blocks of an exchange with all clients, which waits for the slowest."""
        round_trips_s = self._timing.setup_s()
        self.download_count = len(round_trips_s)
        self._earliest_end_s = self.now_s + float(round_trips_s.max())
        return self._sample_cohort()

    def choose_blocks(self) -> list[Tensor]:
        """Send the model to clients, and return the blocks of those whose updates count."""
        settings_that_change_sampling = resampled_by(self.federation.experiment, self.devices)
        if settings_that_change_sampling:
            return self._send_to_selected_cohort()
        return self._send_to_uniform_cohort()

    def _send_to_uniform_cohort(self) -> list[Tensor]:
        """Use the cohort that a run without a clock would sample."""
        blocks = self._sample_cohort()
        clients = torch.cat([NO_CLIENTS, *blocks]).numpy()
        flights = self._simulate_flights(clients, Polls(), attempt=0)
        if (flights.fates == ARRIVES).all():
            self._accepted = flights
            return blocks
        return self._accept_first_arrivals(flights, cohort_size=len(clients))

    def _send_to_selected_cohort(self) -> list[Tensor]:
        """Wait until enough clients are online, and select a cohort of them, with any spare ones."""
        experiment = self.federation.experiment
        is_present = self.find_present()
        needed_by_rule = self.federation.quorum(rows=0).needed  # the same for any number of rows
        min_online = max(needed_by_rule, experiment.federation.min_clients)
        self.now_s = self.devices.when_online(self.now_s, is_present, min_online)
        over_selected = experiment.cohort_size * (1 + experiment.federation.over_selection)
        flights = self.start_flights(is_present, ceil(over_selected - 1e-9))  # a rounding error must not add a client
        return self._accept_first_arrivals(flights, experiment.cohort_size)

    def _accept_first_arrivals(self, flights: Flights, cohort_size: int) -> list[Tensor]:
        """Return the blocks of the first clients whose updates arrive, and count the others as lost or late."""
        positions_by_end = flights.ends_s.argsort(kind="stable")
        arriving_positions = positions_by_end[flights.fates[positions_by_end] == ARRIVES]
        accepted = arriving_positions[:cohort_size]
        self._accepted = Flights(flights.clients[accepted], flights.ends_s[accepted], flights.fates[accepted])
        if len(accepted) < cohort_size:  # the server also waits for those that will never answer
            self._earliest_end_s = float(flights.ends_s[flights.fates != ARRIVES].max(initial=self.now_s))
        end_s = self._accepted.ends_s.max(initial=self._earliest_end_s)
        self.lost_count = int(np.count_nonzero((flights.fates == LOST) & (flights.ends_s <= end_s)))
        self.late_count = len(flights.clients) - len(accepted) - self.lost_count
        return self.federation.participants.blocks(np.sort(self._accepted.clients))

    def find_present(self) -> Array:
        """Return the clients bool[N] that have joined and not left. Their devices may still be offline."""
        return ~self.federation.participants.find_away(self.round)

    def start_flights(self, is_idle: Array, count: int, attempt: int = 0) -> Flights:
        """Select up to `count` online clients of is_idle bool[N], and send them the model now.

        Each `attempt` within a round draws other random dropouts.
        """
        is_available = is_idle
        may_be_offline = self.devices.windows is not None
        if may_be_offline:
            is_available = is_idle & (self.devices.online_s(self.now_s) > 0)
        available = np.flatnonzero(is_available)
        clients, polls = self._selector.select(available, min(count, len(available)))
        return self._simulate_flights(clients, polls, attempt)

    def _simulate_flights(self, clients: Array, polls: Polls, attempt: int) -> Flights:
        """Return when and how the clients' work ends, and count their downloads.

        A selection strategy may first have sent the model to some candidates to ask for their loss. `polls` lists them.
        """
        downloading_clients = set(polls.has_answered).union(clients.tolist())
        self.download_count += len(downloading_clients)
        durations_s = self._compute_durations(clients, polls)
        fates = np.full(len(clients), ARRIVES, np.int64)
        may_go_offline = self.devices.windows is not None
        if self.devices.dropout or may_go_offline:
            until_dropout_s = self.devices.interrupted_s(clients, self.round, self.now_s, durations_s, attempt)
            drops_out = until_dropout_s < inf
            fates[drops_out] = LOST
            durations_s = np.minimum(durations_s, until_dropout_s)
        deadline_s = self._timing.deadline_s
        if deadline_s < inf:
            fates[durations_s > deadline_s] = LATE
            durations_s = np.minimum(durations_s, deadline_s)
        return Flights(clients, self.now_s + durations_s, fates)

    def _compute_durations(self, clients: Array, polls: Polls) -> Array:
        """Return the seconds until each client's update arrives, if nothing interrupts its work."""
        durations_s = self._timing.round_trip_s(clients)
        answered = [client for client, has_answered in polls.has_answered.items() if has_answered]
        if answered:
            # They have the model already, but the server first waits for all answers.
            saved_s = np.isin(clients, answered) * self._timing.download_s(clients)
            durations_s = durations_s - saved_s + polls.waited_s
        return durations_s

    def finish(self, outcome: Outcome) -> Tensors:
        """Advance the clock to the end of the round, and return the schedule that the run commits."""
        schedule = dict(self.session.run_state.schedule)
        arrivals_s = self._accepted.ends_s
        bytes_by_client = message_sizes(outcome, self.broadcast, self.federation.method.layout)
        if bytes_by_client:  # the sizes vary, as with compression
            arrivals_s = self._correct_arrivals(bytes_by_client)
            schedule[UPLOAD_BYTES] = float64_tensor(sum(bytes_by_client.values()) / len(bytes_by_client))
        self.now_s = max(self.now_s, self._earliest_end_s, *arrivals_s.tolist())
        if not self.broadcast.everyone:
            schedule |= self._selector.remember(outcome.inbox.clients)
        return schedule | {NOW: float64_tensor(self.now_s)}

    def _correct_arrivals(self, bytes_by_client: dict[int, int]) -> Array:
        """Return when the accepted updates arrive with their actual sizes. They were simulated with an expected one."""
        clients = self._accepted.clients
        expected_bytes = self._timing.up_bytes
        actual_bytes = np.array([bytes_by_client.get(client, expected_bytes) for client in clients.tolist()])
        upload_s_per_byte = self.devices.up_s[clients]
        delay_s = (actual_bytes - expected_bytes) * upload_s_per_byte
        arrivals_s: Array = np.minimum(self._accepted.ends_s + delay_s, self.now_s + self._timing.deadline_s)
        return arrivals_s

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        if not self.federation.experiment.timed:
            return record
        return with_simulated_time(record, self.now_s, self.late_count, self.lost_count)
