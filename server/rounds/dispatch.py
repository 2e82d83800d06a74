"""Client selection for a server's round, and the arrival times of the updates in simulated time."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import ceil, inf, prod

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.evaluate import training_losses
from fedgen.contracts import Broadcast
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation.scheduling import resampled_by
from fedgen.parameters import Array, Layout, Tensors
from fedgen.scheduling.selection import Candidates
from fedgen.server.rounds.collect_results import NO_CLIENTS
from fedgen.server.rounds.exchange import Outcome
from fedgen.server.rounds.loop import Session
from fedgen.server.words import round_name
from fedgen.settings.conflicts import why_no_losses
from fedgen.tracking.record import RoundRecord

NOW, UPLOAD, MEMORY = "now", "upload_bytes", "selection."
"""Names in the run's schedule: the clock, the mean size of the last variable messages, and the selection's memory."""

ARRIVES, LOST, LATE = range(3)
"""The outcomes of a client's work: its update arrives, it drops out, or it misses the deadline."""

FORWARD_PASS = 1 / 3
"""The duration of evaluating a batch, as a fraction of a training step."""


def row_bytes(broadcast: Broadcast, model: Layout) -> int:
    """Return the number of bytes that a client sends without compression. `shared` limits only the model's part."""
    sizes = {name: prod(shape) for name, shape in broadcast.reply_layout.shapes.items() if name not in broadcast.local}
    of_model = sum(size for name, size in sizes.items() if name in model.shapes)
    withheld = 0 if broadcast.shared is None else max(0, of_model - broadcast.shared)
    bits = broadcast.bits or 8 * broadcast.reply_layout.dtype.itemsize
    return -(-(sum(sizes.values()) - withheld) * bits // 8)


def message_sizes(outcome: Outcome, broadcast: Broadcast, model: Layout) -> dict[int, int]:
    """Return client -> the bytes that it sent, or {} if each sent `row_bytes`."""
    sizes, row = outcome.sizes, row_bytes(broadcast, model)
    return sizes | {client: sizes.get(client, row) + len(data) for client, data in outcome.extras.items()}


def static_bytes(broadcast: Broadcast, round: int) -> int:
    """Return the number of bytes of the static tensors that every client receives before this round."""
    return sum(broadcast.tensors[name].nbytes for name in broadcast.static_tensors) if round == 0 else 0


def broadcast_bytes(broadcast: Broadcast) -> int:
    """Return the number of bytes that a client receives in each of its rounds."""
    numbers = broadcast.start.numel() if broadcast.shared is None else broadcast.shared
    changing = (tensor.nbytes for name, tensor in broadcast.tensors.items() if name not in broadcast.static_tensors)
    return numbers * broadcast.start.itemsize + sum(changing)


def clock_of(session: Session) -> float:
    """Return the simulated seconds before the current round."""
    return float(session.run_state.schedule.get(NOW, 0.0))


def scalar(value: float) -> Tensor:
    return torch.from_numpy(np.array(value, np.float64))


@dataclass(frozen=True)
class Flights:
    """Clients[n] that were sent the model, with the times ends[n] and the fates[n] with which their work ends."""

    clients: Array
    ends: Array
    fates: Array


class Round:
    """A synchronous round without a clock and with uniform sampling.

    `blocks` are the clients whose updates reach the server, and `receivers` counts the copies of the broadcast.
    """

    def __init__(self, session: Session, broadcast: Broadcast) -> None:
        self.session, self.broadcast = session, broadcast
        self.blocks = self._cohort()
        self.receivers = sum(map(len, self.blocks))

    def _cohort(self) -> list[Tensor]:
        size = (
            0 if self.broadcast.phase == "train" else row_bytes(self.broadcast, self.session.federation.method.layout)
        )
        return self.session.federation.cohort(self.session.run_state.round, self.broadcast.everyone, size)

    def training_session(self) -> Session:
        """Return the session with which the exchange trains the blocks."""
        return self.session

    def schedule(self, outcome: Outcome) -> Tensors:
        """End the round, and return the schedule that the run commits."""
        return self.session.run_state.schedule

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        """Add what only the schedule knows to the record of a round that has ended."""
        return record


class ScheduledRound(Round):
    """A synchronous round with client selection and simulated time.

    A client takes latency + download + steps + latency + upload. The round ends when a cohort of updates has arrived,
    when no client is working any more, or at the deadline. Only the clients whose updates count are trained.
    """

    def __init__(self, session: Session, broadcast: Broadcast) -> None:
        self.session, self.broadcast = session, broadcast
        self.federation = federation = session.federation
        self.devices, self.round = federation.devices, session.run_state.round
        self.now = clock_of(session)
        download = static_bytes(broadcast, self.round) + federation.download_bytes(self.round)
        self.now += download * float(self.devices.down_s.max())  # as a setup exchange does, this waits for every client
        self.deadline_s = federation.experiment.virtual_time.deadline_s or inf
        self.up = self._upload_bytes()
        self.down: float = broadcast_bytes(broadcast)
        if federation.declared.traits.replicated:  # clients receive each other's messages instead of a model
            messages = 1 if broadcast.uses_aggregator else federation.experiment.cohort_size  # or only their aggregate
            self.down = self.up * messages if self.round >= 0 else 0
        self.receivers = self.lost = self.late = self.attempt = 0
        self._polled: dict[int, bool] = {}
        self._poll_s = 0.0
        self._arrived = Flights(NO_CLIENTS.numpy(), np.empty(0), np.empty(0))
        self._waited = self.now
        self.blocks = self._setup() if broadcast.everyone else self.gather()

    def _upload_bytes(self) -> float:
        """Return the expected size of an update. It is exact unless custom code varies the length."""
        if UPLOAD in self.session.run_state.schedule:
            return float(self.session.run_state.schedule[UPLOAD])
        channel = self.federation.channel(self.broadcast.reply_layout, self.broadcast.local, self.broadcast.phase)
        return row_bytes(self.broadcast, self.federation.method.layout) if channel is None else channel.typical_bytes()

    def _setup(self) -> list[Tensor]:
        """An exchange with all clients takes one step, and waits for the slowest."""
        devices = self.devices
        seconds = 2 * devices.latency_s + self.down * devices.down_s + devices.step_s + self.up * devices.up_s
        self.receivers, self._waited = len(seconds), self.now + float(seconds.max())
        return self._cohort()

    def gather(self) -> list[Tensor]:
        """Send the model to clients, and return the blocks of those whose updates count."""
        experiment = self.federation.experiment
        size = experiment.cohort_size
        if resampled_by(experiment, self.devices):
            present = self.present()
            needed = max(self.federation.quorum(0).needed, experiment.federation.min_clients)
            self.now = self.devices.when_online(self.now, present, needed)
            flights = self.dispatch(present, ceil(size * (1 + experiment.federation.over_selection) - 1e-9))
        else:
            blocks = self._cohort()
            flights = self._flights(torch.cat([NO_CLIENTS, *blocks]).numpy())
            size = len(flights.clients)
            if not flights.fates.any():
                self._arrived = flights
                return blocks
        order = flights.ends.argsort(kind="stable")
        taken = order[flights.fates[order] == ARRIVES][:size]
        self._arrived = Flights(flights.clients[taken], flights.ends[taken], flights.fates[taken])
        if len(taken) < size:  # the server also waits for those that will never answer
            self._waited = float(flights.ends[flights.fates != ARRIVES].max(initial=self.now))
        end = self._arrived.ends.max(initial=self._waited)
        self.lost = int(np.count_nonzero((flights.fates == LOST) & (flights.ends <= end)))
        self.late = len(flights.clients) - len(taken) - self.lost
        return self.federation.participants.blocks(np.sort(self._arrived.clients))

    def present(self) -> Array:
        """Return the clients bool[N] that have joined and are not away for some rounds."""
        return ~self.federation.participants.find_absent(self.round)

    def dispatch(self, idle: Array, count: int) -> Flights:
        """Select up to `count` of the clients idle bool[N] that are online, and send them the model now."""
        if self.devices.windows is not None:
            idle = idle & (self.devices.online_s(self.now) > 0)
        clients = np.flatnonzero(idle)
        self._polled, self._poll_s = {}, 0.0
        return self._flights(self._select(clients, min(count, len(clients))) if len(clients) else clients)

    def _select(self, clients: Array, count: int) -> Array:
        name = self.federation.experiment.federation.selection.name
        problem = f"{round_name(self.round)}: federation.selection {name!r}"
        try:
            chosen = np.asarray(self.federation.selection.select(self._candidates(torch.from_numpy(clients)), count))
        except FedgenError:
            raise
        except Exception as error:
            raise FedgenError(f"{problem} failed: {format_exception(error)}") from error
        listed = chosen.ndim == 1 and (chosen.dtype.kind in "iu" or not len(chosen))
        known = listed and (clients.take(clients.searchsorted(chosen), mode="clip") == chosen).all()
        if not (known and len(set(chosen.tolist())) == len(chosen) <= count):
            raise FedgenError(
                f"{problem} must return at most {count} different integers of candidates.clients, and returned "
                f"{str(chosen.tolist())[:80]}"
            )
        return chosen.astype(np.int64)

    def _flights(self, clients: Array) -> Flights:
        seconds = self._seconds(clients)
        self.receivers += len(self._polled.keys() | clients.tolist())
        if answered := [client for client, in_time in self._polled.items() if in_time]:
            # They have the model already, but the server first waits for all answers.
            downloaded = np.isin(clients, answered) * self.down * self.devices.down_s[clients]
            seconds = seconds - downloaded + self._poll_s
        fates = np.zeros(len(clients), np.int64)
        if self.devices.dropout or self.devices.windows is not None:
            interrupted = self.devices.interrupted_s(clients, self.round, self.now, seconds, self.attempt)
            fates[interrupted < inf] = LOST
            seconds = np.minimum(seconds, interrupted)
        if self.deadline_s < inf:
            fates[seconds > self.deadline_s] = LATE
            seconds = np.minimum(seconds, self.deadline_s)
        return Flights(clients, self.now + seconds, fates)

    def _seconds(self, clients: Array) -> Array:
        devices = self.devices
        links = 2 * devices.latency_s[clients] + self.down * devices.down_s[clients] + self.up * devices.up_s[clients]
        seconds: Array = links + devices.training_s[clients]
        return seconds

    def _candidates(self, clients: Tensor, polls: bool = True) -> Candidates:
        federation, schedule = self.federation, self.session.run_state.schedule

        def losses(asked: Tensor) -> list[Tensor]:
            if why := why_no_losses(federation.experiment, federation):
                raise FedgenError(why)
            asked = torch.as_tensor(asked)
            in_time = self._poll(asked.numpy()) if polls else np.ones(len(asked), bool)
            blocks = [
                (self.round, block) for block in asked.split(int(federation.experiment.training.block)) if len(block)
            ]
            results = self.session.run_evaluation(training_losses, blocks, self.session.run_state.state)
            answers = zip((each for result in results for each in result), in_time, strict=True)
            return [each if arrives else torch.full_like(each, -inf) for each, arrives in answers]

        def seconds(asked: Tensor) -> Tensor:
            return torch.from_numpy(self._seconds(np.asarray(asked)))

        memory = {name.removeprefix(MEMORY): value for name, value in schedule.items() if name.startswith(MEMORY)}
        return Candidates(
            clients, federation.client_split.counts, self.round, federation.streams, memory, seconds, losses
        )

    def _poll(self, clients: Array) -> Array:
        """Account for clients[n] that download the model and evaluate it, and return bool[n] whose answers count.

        The server does not wait for a client that could not also train before the deadline.
        """
        devices = self.devices
        batches = -(-self.federation.counts.numpy()[clients] // self.federation.experiment.training.batch_size)
        links = 2 * devices.latency_s[clients] + self.down * devices.down_s[clients]
        answer_s = links + FORWARD_PASS * batches * devices.step_s[clients]
        work_s = self._seconds(clients) - self.down * devices.down_s[clients]
        in_time: Array = self._poll_s + answer_s + work_s <= self.deadline_s
        self._poll_s += float(answer_s[in_time].max(initial=0))
        self._polled |= zip(clients.tolist(), in_time.tolist(), strict=True)
        return in_time

    def schedule(self, outcome: Outcome) -> Tensors:
        arrived, schedule = self._arrived, {}
        ends = arrived.ends
        if sizes := message_sizes(outcome, self.broadcast, self.federation.method.layout):
            real = np.array([sizes.get(client, self.up) for client in arrived.clients.tolist()])
            ends = np.minimum(ends + (real - self.up) * self.devices.up_s[arrived.clients], self.now + self.deadline_s)
            schedule[UPLOAD] = scalar(sum(sizes.values()) / len(sizes))
        self.now = max(self.now, self._waited, *ends.tolist())
        if self.federation.experiment.federation.selection.name != "uniform" and not self.broadcast.everyone:
            memory = self.federation.selection.remember(self._candidates(outcome.inbox.clients.sort().values, False))
            schedule |= {MEMORY + name: value for name, value in memory.items()}
        return {**self.session.run_state.schedule, **schedule, NOW: scalar(self.now)}

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        if not self.federation.experiment.timed:
            return record
        return with_time(record, self.now, self.late, self.lost)


def with_time(record: RoundRecord, now: float, late: int, lost: int) -> RoundRecord:
    """Add the clock to a record, and the clients that were too slow or dropped out."""
    clients = record.clients
    if late or lost:
        clients = replace(clients, late=clients.late + late, lost=clients.lost + lost)
    return replace(record, simulated_s=now, clients=clients)
