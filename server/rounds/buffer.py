"""An asynchronous server (FedBuff): clients train concurrently, and a round is the update from one full buffer.

A *flight* is one client's work on one *version* of the model, which is the number of the round that sent it. An update
is *stale* if the server has moved on to a later version before it arrives. A round takes three steps:

1. `choose_blocks` simulates flights, without any training, until enough have arrived to fill the buffer.
2. `training_session` trains these clients, each on its own version, and scales stale updates down.
3. `schedule` stores the unfinished flights and their versions of the model in `RunState.schedule`.

Source: J. Nguyen et al., Federated learning with buffered asynchronous aggregation, arXiv 2106.06639 (2022).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from heapq import heappop, heappush
from itertools import count
from math import ceil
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
from fedgen.parameters import Array, Tensors, canonical
from fedgen.server.pools.placement import assign_consecutive_to_nodes
from fedgen.server.pools.pool import BlockFailure, Interrupt, SerialPool, TaskItems
from fedgen.server.rounds.collect_results import find_earlier_failures
from fedgen.server.rounds.dispatch import ARRIVES, LATE, LOST, ScheduledRound
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.outcome import Outcome
from fedgen.tracking.record import RoundRecord

FLIGHTS = "flights"
"""The name in `RunState.schedule` of the work in progress: float64[n, 5], with a `Flight` in each row."""

VERSION_PREFIX = "version."
"""The schedule has the tensors of earlier broadcasts as "version.<number>.<name>". A version is a round's number."""

START = "#start"
"""The name under which the model of a broadcast is stored."""

MAX_ATTEMPTS = 10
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
        precomputed: (client, model version) -> an update that was computed before it is due.
    """

    flights: Sequence[Flight] = ()
    buffer: Sequence[Flight] = ()
    precomputed: dict[tuple[int, int], StaleUpdate]

    def choose_blocks(self) -> list[Tensor]:
        """Advance the clock until the buffer is full, and return the blocks of its clients."""
        experiment = self.federation.experiment
        stored = self._load_flights()
        dispatch_numbers = count(len(stored))
        flights = self._drop_abandoned(stored)  # sorted, and so a heap with the next to end first
        is_idle = self._find_idle(busy=flights)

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
                if self.attempt == MAX_ATTEMPTS:
                    break
                is_idle = self._find_idle(busy=buffer)
                continue
            flight = heappop(flights)
            self.now = flight.end
            self.lost += flight.fate == LOST
            self.late += flight.fate == LATE
            if flight.fate == ARRIVES:
                buffer.append(flight)
            else:  # it may try again, but not on the version with which it has just failed
                is_idle[flight.client] = flight.version < self.round
        self.flights = sorted(flights)
        self.buffer = buffer
        return self._cut_into_blocks(buffer)

    def _drop_abandoned(self, flights: list[Flight]) -> list[Flight]:
        """Return the flights that continue. Count those that are too stale as late, and absent clients as lost."""
        max_staleness = self.federation.experiment.federation.max_staleness
        is_present = self.find_present()
        continuing = []
        for flight in flights:
            if max_staleness is not None and self.round - flight.version > max_staleness:
                self.late += 1
            elif not is_present[flight.client]:
                self.lost += 1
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
        rows = self.session.run_state.schedule.get(FLIGHTS, torch.empty(0, 5)).tolist()
        return [
            Flight(end, order, int(client), int(version), int(fate))
            for order, (end, _, client, version, fate) in enumerate(rows)
        ]

    def training_session(self) -> Session:
        """Train the buffer's clients, each on its own version. Return a session in which they send these updates."""
        session = self.session
        # The session gets them back when the round ends. If a node is lost before that, the next attempt has none.
        self.precomputed = session.precomputed_updates
        session.precomputed_updates = {}
        if all(flight.version == self.round for flight in self.buffer):
            return session
        pool = session.pool if session.pool.remote else SerialPool(self.federation, Interrupt())
        session_fields = {field.name: getattr(session, field.name) for field in fields(session)}
        arrived = SessionWithUpdates(**session_fields | {"pool": pool, "failed_blocks": dict(session.failed_blocks)})
        versions = {flight.client: flight.version for flight in (*self.buffer, *self.flights)}
        failed = find_earlier_failures(session, self.blocks)
        due = {number: block for number, block in enumerate(self.blocks) if number not in failed}
        results_by_client = self._train([*due.values()], versions)
        for number, block in due.items():
            client = int(block[0])
            update = results_by_client.pop(client)
            if isinstance(update, BlockFailure):
                arrived.failed_blocks[self.round, number] = update.reason
            else:
                staleness = self.round - versions[client]
                scale = (1 + staleness) ** -self.federation.experiment.federation.staleness_exponent
                arrived.updates[client] = replace(update, scale=scale)
        self.precomputed = {(client, versions[client]): update for client, update in results_by_client.items()}
        return arrived

    def _train(self, blocks: list[Tensor], versions: dict[int, int]) -> dict[int, Any]:
        """Return the first client of each block -> its `StaleUpdate` or `BlockFailure`.

        A stale client is a block by itself, so its result does not depend on when it is computed. Workers that a small
        buffer would leave idle therefore train the next clients to arrive, whose results wait for their round.
        """
        session = self.session
        pool = session.pool
        results_by_client: dict[int, Any] = {
            client: update for (client, version), update in self.precomputed.items() if versions.get(client) == version
        }
        due = [block for block in blocks if int(block[0]) not in results_by_client]
        upcoming = [
            flight.client
            for flight in self.flights
            if flight.fate == ARRIVES and flight.client not in results_by_client
        ]
        extra_count = _count_extra_tasks(len(due), workers=len(pool.nodes))
        work = due + [torch.tensor([client]) for client in upcoming[:extra_count]]
        if not work:
            return results_by_client

        def build_input(block: Tensor) -> tuple[int, BlockClients]:
            return versions[int(block[0])], session.build_block_inputs(block)

        used_versions = {versions[int(block[0])] for block in work}
        shared = {version: ExchangeInputs(version, self.broadcast_of(version)) for version in used_versions}
        nodes = []
        if pool.remote:
            equal_costs = np.ones(len(work))
            nodes = assign_consecutive_to_nodes(equal_costs, pool.nodes, [session.node_of(block) for block in work])
        items = TaskItems.of_blocks(work, build_input, nodes)
        for number, result in enumerate(pool.map(train_on_version, items, shared, max_references=1)):
            first_client = int(work[number][0])
            if not isinstance(result, BlockFailure):
                update = StaleUpdate.of(*result, pool.fetch)
                if not pool.remote:  # the update has to outlive this call of the pool
                    update = with_leaves(fetch_remote(update), Tensor, Tensor.clone)
                results_by_client[first_client] = update
            elif number < len(due):  # an upcoming client is tried again when it is due
                results_by_client[first_client] = result
        return results_by_client

    def broadcast_of(self, version: int) -> Broadcast:
        """Return the broadcast of the current round, or rebuild that of an earlier one from the schedule."""
        if version == self.round:
            return self.broadcast
        prefix = f"{VERSION_PREFIX}{version}."
        schedule = self.session.run_state.schedule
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
        self.session.precomputed_updates = self.precomputed
        if self.broadcast.everyone:
            return schedule
        needed_versions = {str(flight.version) for flight in self.flights if flight.fate == ARRIVES}
        if str(self.round) in needed_versions:
            for name, value in fetch_remote(self._changing_tensors()).items():
                # A cluster has received this very tensor, and keeps it for as long as the schedule does.
                stored = on_host(value) if self.session.pool.remote else on_host(value).clone()
                schedule |= {f"{VERSION_PREFIX}{self.round}.{name}": stored}
        still_needed = {
            name: value
            for name, value in schedule.items()
            if not name.startswith(VERSION_PREFIX) or name.split(".")[1] in needed_versions
        }
        return {**still_needed, FLIGHTS: torch.from_numpy(np.array(self.flights, np.float64).reshape(-1, 5))}

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        ages = [self.round - flight.version for flight in self.buffer]
        return replace(super().extend_record(record), staleness=sum(ages) / len(ages) if ages else None)


def _count_extra_tasks(due: int, workers: int) -> int:
    """Return how many tasks to add so that all workers have equally many, and at least two."""
    if not due or workers <= 1:
        return 0
    tasks_per_worker = max(2, ceil(due / workers))
    return tasks_per_worker * workers - due


@dataclass
class SessionWithUpdates(Session):
    """A session whose blocks have already trained. `updates` is keyed by the first client of each block."""

    updates: dict[int, StaleUpdate] = field(default_factory=dict)

    def build_block_inputs(self, clients: Tensor) -> BlockClients:
        update = self.updates.get(int(clients[0]))
        return super().build_block_inputs(clients) if update is None else BlockClients(clients, {}, sent=update)

    def node_of(self, clients: Tensor) -> str:
        update = self.updates.get(int(clients[0]))
        return update.origin.ref.node if update and isinstance(update.origin, NodeTensor) else ""
