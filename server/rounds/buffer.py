"""An asynchronous server (FedBuff): clients train concurrently, and a round is the update from one full buffer.

Only the model versions that clients have downloaded are stored. A client is trained when its update is due.

Source: J. Nguyen et al., Federated learning with buffered asynchronous aggregation, arXiv 2106.06639 (2022).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import Members, Sent, Training, admit_block, answer, train_block, train_root
from fedgen.clients.remote import fetch_remote
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.leaves import with_leaves
from fedgen.machine.device import on_host
from fedgen.parameters import Layout, Tensors, canonical
from fedgen.server.pools.pool import BlockFailure, Interrupt, Item, Placed, PoolWrapper, Result, SerialPool, Shared
from fedgen.server.rounds.dispatch import ARRIVES, LATE, LOST, ScheduledRound
from fedgen.server.rounds.exchange import Outcome
from fedgen.server.rounds.loop import Session
from fedgen.tracking.record import RoundRecord

FLIGHTS, VERSION = "flights", "version."
"""Names in the run's schedule: float64[concurrency, 5] of `Flight`, and "version.<number>.<name>" of its broadcast."""

START = "#start"

ATTEMPTS = 10
"""How often a client may fail on one model version before the server uses a buffer that is not full."""


class Flight(NamedTuple):
    """A client that is working on a model version. Work that ends at the same time ends in the order of dispatch."""

    end: float
    order: int
    client: int
    version: int
    fate: int


class BufferedRound(ScheduledRound):
    """The events from one server update to the next. A client contributes at most once to a buffer."""

    flights: Sequence[Flight] = ()
    buffer: Sequence[Flight] = ()

    def gather(self) -> list[Tensor]:
        experiment = self.federation.experiment
        stored = self.session.run_state.schedule.get(FLIGHTS, torch.empty(0, 5)).tolist()
        flights = [
            Flight(end, order, int(client), int(version), int(fate))
            for order, (end, _, client, version, fate) in enumerate(stored)
        ]
        order = count(len(flights))
        if (most := experiment.federation.max_staleness) is not None:
            flights = [flight for flight in flights if self.round - flight.version <= most]
            self.late = len(stored) - len(flights)
        idle = self.present()
        idle[[flight.client for flight in flights]] = False
        buffer: list[Flight] = []
        while len(buffer) < experiment.cohort_size:
            # Updates that arrive together are all received before their clients are replaced.
            if len(flights) < experiment.concurrency and not (flights and flights[0].end <= self.now):
                self.now = self.now if flights else self.devices.when_online(self.now, idle)
                new = self.dispatch(idle, experiment.concurrency - len(flights))
                idle[new.clients] = False
                for client, end, fate in zip(new.clients.tolist(), new.ends.tolist(), new.fates.tolist(), strict=True):
                    heappush(flights, Flight(end, next(order), client, self.round, fate))
            if not flights:  # every client that is ever online has had its turn; those that failed get another
                self.attempt += 1
                if self.attempt == ATTEMPTS:
                    break
                idle = self.present()
                idle[[flight.client for flight in buffer]] = False
                continue
            flight = heappop(flights)
            self.now = flight.end
            self.lost += flight.fate == LOST
            self.late += flight.fate == LATE
            if flight.fate == ARRIVES:
                buffer.append(flight)
            else:
                idle[flight.client] = flight.version < self.round
        self.flights, self.buffer = sorted(flights), buffer
        fresh = np.array(sorted(flight.client for flight in buffer if flight.version == self.round), np.int64)
        stale = [torch.tensor([flight.client]) for flight in buffer if flight.version < self.round]
        return [*self.federation.participants.blocks(fresh), *stale]

    def exchanging(self) -> Session:
        if all(flight.version == self.round for flight in self.buffer):
            return self.session
        return replace(self.session, pool=BufferPool(self.session.pool, self))

    def broadcast_of(self, version: int) -> Broadcast:
        """Return the broadcast of a version that is in flight."""
        if version == self.round:
            return self.broadcast
        prefix, schedule = f"{VERSION}{version}.", self.session.run_state.schedule
        device = self.broadcast.start.device
        older = {name: canonical(schedule[prefix + name].to(device)) for name in self._changing()}
        return replace(self.broadcast, start=older.pop(START), tensors=self.broadcast.tensors | older)

    def _changing(self) -> Tensors:
        """Return the tensors of the current broadcast that differ between versions."""
        tensors = {name: value for name, value in self.broadcast.tensors.items() if name not in self.broadcast.lasting}
        return {START: self.broadcast.start, **tensors}

    def schedule(self, outcome: Outcome) -> Tensors:
        schedule = super().schedule(outcome)
        if self.broadcast.everyone:
            return schedule
        needed = {str(flight.version) for flight in self.flights if flight.fate == ARRIVES}
        if str(self.round) in needed:
            tensors = fetch_remote(self._changing())
            schedule |= {f"{VERSION}{self.round}.{name}": on_host(value).clone() for name, value in tensors.items()}
        kept = {
            name: value
            for name, value in schedule.items()
            if not name.startswith(VERSION) or name.split(".")[1] in needed
        }
        return {**kept, FLIGHTS: torch.from_numpy(np.array(self.flights, np.float64).reshape(-1, 5))}

    def recorded(self, record: RoundRecord) -> RoundRecord:
        ages = [self.round - flight.version for flight in self.buffer]
        return replace(super().recorded(record), staleness=sum(ages) / len(ages) if ages else None)


@dataclass(frozen=True)
class BufferPool(PoolWrapper):
    """Trains the blocks of a buffer on the workers, each from its own version, and aggregates in this process.

    A stale client is a block by itself, so its result does not depend on when it is computed. Workers that a small
    buffer would leave idle therefore train the next clients to arrive, whose results wait in `Session.ahead`.
    """

    due: BufferedRound

    @property
    def nodes(self) -> Sequence[str]:
        return ()

    @property
    def remote(self) -> bool:
        return False

    def map(
        self, task: Callable[[Federation, Shared, Item], Result], items: Sequence[Item], shared: Shared, keep: int = 0
    ) -> Iterator[Any]:
        function: object = task
        if function is train_block:
            assert isinstance(shared, Training)
            return self._admitted(shared, [item for item in items if isinstance(item, Members)])
        pool = self.pool if function is train_root else SerialPool(self.due.federation, Interrupt())
        return pool.map(task, items, shared, keep)

    def _admitted(self, training: Training, blocks: list[Members]) -> Iterator[object]:
        due, session = self.due, self.due.session
        versions = {flight.client: flight.version for flight in (*due.buffer, *due.flights)}
        ready: dict[int, Any] = {key[0]: sent for key, sent in session.ahead.items() if versions.get(key[0]) == key[1]}
        work = [members for members in blocks if int(members.clients[0]) not in ready]
        needed, workers = len(work), len(self.pool.nodes)
        spare = max(2 * workers - needed, -needed % workers) if needed and workers > 1 else 0
        coming = [flight.client for flight in due.flights if flight.fate == ARRIVES and flight.client not in ready]
        work += [session.members_of(torch.tensor([client])) for client in coming[:spare]]

        def item(number: int) -> tuple[Training, Members]:
            version = versions[int(work[number].clients[0])]
            return Training(version, due.broadcast_of(version)), work[number]

        items = Placed(len(work), item, sizes=[len(members.clients) for members in work])
        for number, sent in enumerate(self.pool.map(answer_alone, items, None) if work else ()):
            if number < needed or not isinstance(sent, BlockFailure):
                ready[int(work[number].clients[0])] = with_leaves(sent, Tensor, Tensor.clone)
        results = [ready.pop(int(members.clients[0])) for members in blocks]
        session.ahead = {(client, versions[client]): sent for client, sent in ready.items()}
        for members, sent in zip(blocks, results, strict=True):
            if isinstance(sent, BlockFailure):
                yield sent
                continue
            version = versions[int(members.clients[0])]
            scale = (1 + due.round - version) ** -due.federation.experiment.federation.staleness_exponent
            rows = sent.rows.to(due.broadcast.start.device)
            rows = rebased(rows, scale, due.broadcast_of(version), due.broadcast, due.federation.method.layout)
            yield admit_block(due.federation, training, replace(sent, rows=rows))


def answer_alone(federation: Federation, nothing: None, item: tuple[Training, Members]) -> Sent:
    """Run the clients' side of a block that has a broadcast of its own. The result is on the host."""
    training, members = with_leaves(item, Tensor, canonical)
    sent: Sent = with_leaves(answer(federation, training, members), Tensor, on_host)
    return sent


def rebased(rows: Tensor, scale: float, then: Broadcast, now: Broadcast, model: Layout) -> Tensor:
    """Convert updates rows[n, d] of an older model to updates of the current one, in place.

    The change of the shared parameters is scaled. Statistics and the tensors that stay with clients are averaged as
    values, so their rows become differences from the current values. Further tensors stay as they are.
    """
    rows[:, model.parameters] *= scale
    rows[:, model.measured] += then.start[model.measured] - now.start[model.measured]
    own = [part for name, (part, _) in model.columns.items() if name in now.local - model.statistics]
    if own:
        rows[:, model.size :] += torch.cat([then.start[part] - now.start[part] for part in own])
    return rows
