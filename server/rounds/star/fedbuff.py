"""An asynchronous server (FedBuff): clients train concurrently, and a round is the update from one full buffer.

A *flight* is one client's work on one *version* of the model, which is the number of the round that sent it. An update
is *stale* if the server has moved on to a later version before it arrives. A round takes three steps:

1. `choose_blocks` simulates flights, without any training, until enough have arrived to fill the buffer.
2. `training_session` trains these clients, each on its own version, and scales stale updates down.
3. `finish` stores the unfinished flights and their versions of the model in `RunState.schedule`.

Source: J. Nguyen et al., Federated learning with buffered asynchronous aggregation, arXiv 2106.06639 (2022).
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.exchange.outcome import Outcome
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.dispatch import ARRIVES, LATE, LOST, Flights, TimedDispatch
from fedgen.server.rounds.star.fedbuff_training import BufferTrainer
from fedgen.server.rounds.star.model_versions import keep_versions
from fedgen.tracking.record import RoundRecord

FLIGHTS = "flights"
"""The name in `RunState.schedule` of the work in progress: float64[n, 5], with a `Flight` in each row."""


MAX_ATTEMPTS = 10
"""The number of failures per client and model version before the server uses a buffer that is not full."""


class Flight(NamedTuple):
    """A client that is working on a model version. Work that ends at the same time ends in the `order` of dispatch.

    `end_s` is the simulated time at which its work ends, and `fate` says how: its update ARRIVES, it is LOST as the
    client drops out, or it is LATE for the deadline. A late update is never used, unlike a stale one.
    """

    end_s: float
    order: int
    client: int
    version: int
    fate: int


class BufferedDispatch(TimedDispatch):
    """The events from one server update to the next. A client contributes at most once to a buffer.

    Attributes:
        flights: The work that is still in progress when the buffer is full.
        buffer: The work whose updates this round aggregates.
    """

    flights: Sequence[Flight] = ()
    buffer: Sequence[Flight] = ()
    _trainer: BufferTrainer

    def choose_blocks(self) -> list[Tensor]:
        """Advance the clock until the buffer is full, and return the blocks of its clients.

        The server keeps `experiment.concurrency` flights going, and the buffer holds `experiment.cohort_size` updates.
        An *idle* client may be sent the model. One that has failed on the current version is not idle again until the
        next *attempt*, which begins when no other client is left.
        """
        experiment = self.federation.experiment
        stored = self._load_flights()
        dispatch_numbers = count(len(stored))  # the `order` of new flights follows that of the stored ones
        flights = self._drop_abandoned(stored)  # sorted, and so a heap with the next to end first
        is_idle = self._find_idle(busy=flights)

        buffer: list[Flight] = []
        attempt = 0
        while len(buffer) < experiment.cohort_size and attempt < MAX_ATTEMPTS:
            # 1. Idle clients take the free places, once all updates that arrive at this moment have been received.
            free_places = experiment.concurrency - len(flights)
            is_arrival_due = bool(flights) and flights[0].end_s <= self.now_s
            if free_places > 0 and not is_arrival_due:
                if not flights:
                    self.now_s = self.devices.when_online(self.now_s, is_idle)
                started = self.start_flights(is_idle, free_places, attempt)
                is_idle[started.clients] = False
                self._push_flights(flights, started, dispatch_numbers)

            # 2. If nobody is working now, every client has had its turn. Those that have failed get another.
            if not flights:
                attempt += 1
                is_idle = self._find_idle(busy=buffer)
                continue

            # 3. The next flight ends. A client that fails becomes idle only if there is a newer version to work on.
            flight = heappop(flights)
            self.now_s = flight.end_s
            if flight.fate == ARRIVES:
                buffer.append(flight)
            else:
                self._count_failure(flight)
                is_idle[flight.client] = flight.version < self.round
        self.flights = sorted(flights)
        self.buffer = buffer
        return self._cut_into_blocks(buffer)

    def _push_flights(self, heap: list[Flight], started: Flights, dispatch_numbers: Iterator[int]) -> None:
        """Add a `Flight` to the heap for each client that has started on the current version."""
        rows = zip(started.clients.tolist(), started.ends_s.tolist(), started.fates.tolist(), strict=True)
        for client, end_s, fate in rows:
            heappush(heap, Flight(end_s, next(dispatch_numbers), client, self.round, fate))

    def _count_failure(self, flight: Flight) -> None:
        if flight.fate == LOST:
            self.lost_count += 1
        elif flight.fate == LATE:
            self.late_count += 1

    def _drop_abandoned(self, flights: list[Flight]) -> list[Flight]:
        """Return the flights that continue. Count those that are too stale as late, and absent clients as lost."""
        max_staleness = self.federation.experiment.federation.max_staleness
        is_present = self.find_present()
        continuing = []
        for flight in flights:
            if max_staleness is not None and self.round - flight.version > max_staleness:
                self.late_count += 1
            elif not is_present[flight.client]:
                self.lost_count += 1
            else:
                continuing.append(flight)
        return continuing

    def _find_idle(self, busy: list[Flight]) -> Array:
        """Return bool[N], the clients that are present and have none of these flights."""
        is_idle = self.find_present()
        is_idle[[flight.client for flight in busy]] = False
        return is_idle

    def _cut_into_blocks(self, buffer: list[Flight]) -> list[Tensor]:
        """Let the clients of the current version train together, and each stale client alone."""
        fresh = np.array(sorted(flight.client for flight in buffer if flight.version == self.round), np.int64)
        stale = [torch.tensor([flight.client]) for flight in buffer if flight.version < self.round]
        return [*self.federation.participants.blocks(fresh), *stale]

    def _load_flights(self) -> list[Flight]:
        """Return the flights that the previous round has left, the next to end first, with `order` counted from 0."""
        rows = self.session.run_state.schedule.get(FLIGHTS, torch.empty(0)).tolist()
        return [
            Flight(end_s, order, int(client), int(version), int(fate))
            for order, (end_s, _, client, version, fate) in enumerate(rows)
        ]

    def training_session(self) -> Session:
        """Return the session for the exchange. If any update is stale, all blocks have already trained in it."""
        version_by_client = {flight.client: flight.version for flight in (*self.buffer, *self.flights)}
        self._trainer = BufferTrainer(self.session, self.broadcast, version_by_client)
        if all(flight.version == self.round for flight in self.buffer):
            return self.session
        upcoming_clients = [flight.client for flight in self.flights if flight.fate == ARRIVES]
        return self._trainer.train(self.blocks, upcoming_clients)

    def finish(self, outcome: Outcome) -> Tensors:
        """Return the schedule with the unfinished flights, and the versions from which an update will still arrive."""
        schedule = super().finish(outcome)
        self._trainer.keep_precomputed()
        if self.broadcast.everyone:  # a setup exchange has no flights
            return schedule
        needed_versions = {flight.version for flight in self.flights if flight.fate == ARRIVES}
        flight_rows = torch.from_numpy(np.array(self.flights, np.float64).reshape(-1, len(Flight._fields)))
        return keep_versions(self.session, schedule, self.broadcast, needed_versions) | {FLIGHTS: flight_rows}

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        staleness = [self.round - flight.version for flight in self.buffer]
        mean_staleness = sum(staleness) / len(staleness) if staleness else None
        return replace(super().extend_record(record), staleness=mean_staleness)
