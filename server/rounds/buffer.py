"""An asynchronous server (FedBuff): clients train concurrently, and a round is the update from one full buffer.

Only the model versions that clients have downloaded are stored. A client is trained when its update is due.

Source: J. Nguyen et al., Federated learning with buffered asynchronous aggregation, arXiv 2106.06639 (2022).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.cohort import BlockClients, ExchangeInputs
from fedgen.clients.remote import NodeTensor, fetch_remote
from fedgen.clients.stale import StaleUpdate, train_on_version
from fedgen.contracts import Broadcast
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical
from fedgen.server.pools.placement import in_ranges
from fedgen.server.pools.pool import BlockFailure, Interrupt, Placed, SerialPool
from fedgen.server.rounds.collect_results import find_earlier_failures
from fedgen.server.rounds.dispatch import ARRIVES, LATE, LOST, ScheduledRound
from fedgen.server.rounds.exchange import Outcome
from fedgen.server.rounds.loop import Session
from fedgen.tracking.record import RoundRecord

FLIGHTS = "flights"
"""The name in `RunState.schedule` of the work in progress: float64[n, 5], with a `Flight` in each row."""

VERSION = "version."
"""The schedule has the tensors of earlier broadcasts as "version.<number>.<name>". A version is a round's number."""

START = "#start"
"""The name under which the model of a broadcast is stored."""

ATTEMPTS = 10
"""The number of failures per client and model version before the server uses a buffer that is not full."""


class Flight(NamedTuple):
    """A client that is working on a model version. Work that ends at the same time ends in the order of dispatch.

    `end` is the simulated time at which its work ends, and `fate` is ARRIVES, LOST or LATE.
    """

    end: float
    order: int
    client: int
    version: int
    fate: int


class BufferedRound(ScheduledRound):
    """The events from one server update to the next. A client contributes at most once to a buffer.

    Attributes:
        flights: The work that is still in progress when the buffer is full.
        buffer: The work whose updates this round aggregates.
        ahead: (client, model version) -> an update that was computed before it is due.
    """

    flights: Sequence[Flight] = ()
    buffer: Sequence[Flight] = ()
    ahead: dict[tuple[int, int], StaleUpdate]

    def gather(self) -> list[Tensor]:
        """Advance the clock until the buffer is full, and return the blocks of its clients."""
        experiment = self.federation.experiment
        stored = self._load_flights()
        dispatch_numbers = count(len(stored))
        flights = stored  # sorted, and so a heap with the next to end first
        max_staleness = experiment.federation.max_staleness
        if max_staleness is not None:
            flights = [flight for flight in stored if self.round - flight.version <= max_staleness]
            self.late = len(stored) - len(flights)
        is_idle = self.present()
        self.lost += sum(not is_idle[flight.client] for flight in flights)  # a client that leaves abandons its work
        flights = [flight for flight in flights if is_idle[flight.client]]
        is_idle[[flight.client for flight in flights]] = False

        buffer: list[Flight] = []
        while len(buffer) < experiment.cohort_size:
            # Updates that arrive together are all received before their clients are replaced.
            is_arrival_due = bool(flights) and flights[0].end <= self.now
            if len(flights) < experiment.concurrency and not is_arrival_due:
                if not flights:
                    self.now = self.devices.when_online(self.now, is_idle)
                new = self.dispatch(is_idle, experiment.concurrency - len(flights))
                is_idle[new.clients] = False
                for client, end, fate in zip(new.clients.tolist(), new.ends.tolist(), new.fates.tolist(), strict=True):
                    heappush(flights, Flight(end, next(dispatch_numbers), client, self.round, fate))
            if not flights:  # every client that is ever online has had its turn; those that failed get another
                self.attempt += 1
                if self.attempt == ATTEMPTS:
                    break
                is_idle = self.present()
                is_idle[[flight.client for flight in buffer]] = False
                continue
            flight = heappop(flights)
            self.now = flight.end
            self.lost += flight.fate == LOST
            self.late += flight.fate == LATE
            if flight.fate == ARRIVES:
                buffer.append(flight)
            else:  # it may try again, but not on the version with which it has just failed
                is_idle[flight.client] = flight.version < self.round
        self.flights, self.buffer = sorted(flights), buffer
        fresh = np.array(sorted(flight.client for flight in buffer if flight.version == self.round), np.int64)
        stale = [torch.tensor([flight.client]) for flight in buffer if flight.version < self.round]
        return [*self.federation.participants.blocks(fresh), *stale]

    def _load_flights(self) -> list[Flight]:
        rows = self.session.run_state.schedule.get(FLIGHTS, torch.empty(0, 5)).tolist()
        return [
            Flight(end, order, int(client), int(version), int(fate))
            for order, (end, _, client, version, fate) in enumerate(rows)
        ]

    def training_session(self) -> Session:
        """Train the buffer's clients, each on its own version. Return a session in which they send these updates."""
        session = self.session
        self.ahead, session.ahead = session.ahead, {}  # if a node is lost with some of them, the next try has none
        if all(flight.version == self.round for flight in self.buffer):
            return session
        pool = session.pool if session.pool.remote else SerialPool(self.federation, Interrupt())
        session_fields = {field.name: getattr(session, field.name) for field in fields(session)}
        arrived = Arrived(**session_fields | {"pool": pool, "given_up": dict(session.given_up)})
        versions = {flight.client: flight.version for flight in (*self.buffer, *self.flights)}
        failed = find_earlier_failures(session, self.blocks)
        due = {number: block for number, block in enumerate(self.blocks) if number not in failed}
        ready = self._train([*due.values()], versions)
        for number, block in due.items():
            client = int(block[0])
            update = ready.pop(client)
            if isinstance(update, BlockFailure):
                arrived.given_up[self.round, number] = update.reason
            else:
                staleness = self.round - versions[client]
                scale = (1 + staleness) ** -self.federation.experiment.federation.staleness_exponent
                arrived.updates[client] = replace(update, scale=scale)
        self.ahead = {(client, versions[client]): update for client, update in ready.items()}
        return arrived

    def _train(self, blocks: list[Tensor], versions: dict[int, int]) -> dict[int, Any]:
        """Return the first client of each block -> its `StaleUpdate` or `BlockFailure`.

        A stale client is a block by itself, so its result does not depend on when it is computed. Workers that a small
        buffer would leave idle therefore train the next clients to arrive, whose results wait in `Session.ahead`.
        """
        session = self.session
        pool = session.pool
        ready: dict[int, Any] = {
            client: update for (client, version), update in self.ahead.items() if versions.get(client) == version
        }
        due = [block for block in blocks if int(block[0]) not in ready]
        upcoming = [flight.client for flight in self.flights if flight.fate == ARRIVES and flight.client not in ready]
        extra_count = _count_extra_tasks(len(due), workers=len(pool.nodes))
        work = due + [torch.tensor([client]) for client in upcoming[:extra_count]]
        if not work:
            return ready

        def build_input(block: Tensor) -> tuple[int, BlockClients]:
            return versions[int(block[0])], session.build_block_inputs(block)

        used_versions = {versions[int(block[0])] for block in work}
        shared = {version: ExchangeInputs(version, self.broadcast_of(version)) for version in used_versions}
        nodes = in_ranges(np.ones(len(work)), pool.nodes, [*map(session.node_of, work)]) if pool.remote else ()
        items = Placed.of_blocks(work, build_input, nodes)
        for number, result in enumerate(pool.map(train_on_version, items, shared, keep=1)):
            first_client = int(work[number][0])
            if not isinstance(result, BlockFailure):
                update = StaleUpdate.of(*result, pool.fetch)
                if not pool.remote:  # the update has to outlive this call of the pool
                    update = with_leaves(fetch_remote(update), Tensor, Tensor.clone)
                ready[first_client] = update
            elif number < len(due):  # an upcoming client is tried again when it is due
                ready[first_client] = result
        return ready

    def broadcast_of(self, version: int) -> Broadcast:
        if version == self.round:
            return self.broadcast
        prefix, schedule = f"{VERSION}{version}.", self.session.run_state.schedule
        device = self.broadcast.start.device
        older = {name: canonical(schedule[prefix + name].to(device)) for name in self._changing_tensors()}
        return replace(self.broadcast, start=older.pop(START), tensors=self.broadcast.tensors | older)

    def _changing_tensors(self) -> Tensors:
        """Return the tensors of the current broadcast that differ between versions."""
        tensors = {
            name: value for name, value in self.broadcast.tensors.items() if name not in self.broadcast.static_tensors
        }
        return {START: self.broadcast.start, **tensors}

    def schedule(self, outcome: Outcome) -> Tensors:
        """Store the work in progress, and only those model versions from which an update will still arrive."""
        schedule = super().schedule(outcome)
        self.session.ahead = self.ahead
        if self.broadcast.everyone:
            return schedule
        needed_versions = {str(flight.version) for flight in self.flights if flight.fate == ARRIVES}
        if str(self.round) in needed_versions:
            for name, value in fetch_remote(self._changing_tensors()).items():
                # A cluster has received this very tensor, and keeps it for as long as the schedule does.
                stored = on_host(value) if self.session.pool.remote else on_host(value).clone()
                schedule |= {f"{VERSION}{self.round}.{name}": stored}
        kept = {
            name: value
            for name, value in schedule.items()
            if not name.startswith(VERSION) or name.split(".")[1] in needed_versions
        }
        return {**kept, FLIGHTS: torch.from_numpy(np.array(self.flights, np.float64).reshape(-1, 5))}

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        ages = [self.round - flight.version for flight in self.buffer]
        return replace(super().extend_record(record), staleness=sum(ages) / len(ages) if ages else None)


def _count_extra_tasks(due: int, workers: int) -> int:
    """Return how many tasks to add so that all workers have equally many, and at least two."""
    if not due or workers <= 1:
        return 0
    return max(2 * workers - due, -due % workers)


@dataclass
class Arrived(Session):
    """A session whose blocks have already trained. `updates` is keyed by the first client of each block."""

    updates: dict[int, StaleUpdate] = field(default_factory=dict)

    def build_block_inputs(self, clients: Tensor) -> BlockClients:
        update = self.updates.get(int(clients[0]))
        return super().build_block_inputs(clients) if update is None else BlockClients(clients, {}, sent=update)

    def node_of(self, clients: Tensor) -> str:
        update = self.updates.get(int(clients[0]))
        return update.origin.ref.node if update and isinstance(update.origin, NodeTensor) else ""
