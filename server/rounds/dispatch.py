"""Client selection for a server's round, and the arrival times of the updates in simulated time.

`star.py` creates a `Round` to learn which clients train. A *flight* is one client's work, from the moment at which the
server sends it the model. Its *fate* is how that ends. The run's *schedule*, `RunState.schedule`, is a dictionary of
tensors that carries the simulated clock and the state of the selection from one round to the next.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import ceil, inf

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.evaluate import training_losses
from fedgen.contracts import Broadcast
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation.scheduling import resampled_by
from fedgen.parameters import Array, Tensors
from fedgen.scheduling.selection import Candidates
from fedgen.server.rounds.collect_results import NO_CLIENTS
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.message_bytes import broadcast_bytes, message_sizes, row_bytes, static_bytes
from fedgen.server.rounds.outcome import Outcome
from fedgen.server.words import round_name
from fedgen.settings.conflicts import why_no_losses
from fedgen.tracking.record import RoundRecord

NOW = "now"
"""The name in the schedule of the simulated time."""
UPLOAD_BYTES = "upload_bytes"
"""The name of the last round's mean message size, if the sizes vary."""
SELECTION_MEMORY = "selection."
"""The prefix of the tensors that the selection strategy remembers."""

ARRIVES, LOST, LATE = range(3)
"""The outcomes of a client's work: its update arrives, it drops out, or it misses the deadline."""

FORWARD_PASS = 1 / 3
"""The duration of evaluating a batch, as a fraction of a training step."""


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
        self.session = session
        self.broadcast = broadcast
        self.blocks = self._cohort()
        self.receivers = sum(map(len, self.blocks))

    def _cohort(self) -> list[Tensor]:
        federation = self.session.federation
        reply_bytes = 0 if self.broadcast.phase == "train" else row_bytes(self.broadcast, federation.method.layout)
        return federation.cohort(self.session.run_state.round, self.broadcast.everyone, reply_bytes)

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

    A selection strategy may first *poll* clients for their loss, which also takes time. Names that end in `_s` are
    seconds; `devices.up_s` and `devices.down_s` are seconds per byte.

    Attributes:
        now: The simulated time.
        up_bytes, down_bytes: What one client sends and receives.
        lost, late: The numbers of clients that have dropped out, and whose update came too late.
        attempt: How often an asynchronous server has started over in this round, with new random dropouts.
    """

    def __init__(self, session: Session, broadcast: Broadcast) -> None:
        self.session = session
        self.broadcast = broadcast
        federation = session.federation
        self.federation = federation
        self.devices = federation.devices
        self.round = session.run_state.round
        self.now = clock_of(session)
        download = static_bytes(broadcast, self.round) + federation.download_bytes(self.round)
        self.now += download * float(self.devices.down_s.max())  # as a setup exchange does, this waits for every client
        self.deadline_s = federation.experiment.virtual_time.deadline_s or inf
        self.up_bytes = self._upload_bytes()
        self.down_bytes: float = broadcast_bytes(broadcast)
        if federation.method_traits.replicated:  # clients receive each other's messages instead of a model
            messages = 1 if broadcast.uses_aggregator else federation.experiment.cohort_size  # or only their aggregate
            self.down_bytes = self.up_bytes * messages if self.round >= 0 else 0
        self.receivers = self.lost = self.late = self.attempt = 0
        self._polled: dict[int, bool] = {}  # client -> whether its answer came in time
        self._poll_s = 0.0
        self._arrived = Flights(NO_CLIENTS.numpy(), np.empty(0), np.empty(0))
        self._waits_until = self.now
        self.blocks = self._ask_everyone() if broadcast.everyone else self.choose_blocks()

    def _upload_bytes(self) -> float:
        """Return the expected size of an update. It is exact unless custom code varies the length."""
        if UPLOAD_BYTES in self.session.run_state.schedule:
            return float(self.session.run_state.schedule[UPLOAD_BYTES])
        channel = self.federation.channel(self.broadcast.reply_layout, self.broadcast.local, self.broadcast.phase)
        return row_bytes(self.broadcast, self.federation.method.layout) if channel is None else channel.typical_bytes()

    def _ask_everyone(self) -> list[Tensor]:
        """An exchange with all clients takes one step, and waits for the slowest."""
        devices = self.devices
        seconds = (
            2 * devices.latency_s + self.down_bytes * devices.down_s + devices.step_s + self.up_bytes * devices.up_s
        )
        self.receivers = len(seconds)
        self._waits_until = self.now + float(seconds.max())
        return self._cohort()

    def choose_blocks(self) -> list[Tensor]:
        """Send the model to clients, and return the blocks of those whose updates count."""
        experiment = self.federation.experiment
        cohort_size = experiment.cohort_size
        if resampled_by(experiment, self.devices):  # a setting replaces uniform sampling
            is_present = self.find_present()
            needed = max(self.federation.quorum(rows=0).needed, experiment.federation.min_clients)
            self.now = self.devices.when_online(self.now, is_present, needed)
            over_selected = cohort_size * (1 + experiment.federation.over_selection)
            flights = self.dispatch(is_present, ceil(over_selected - 1e-9))  # a rounding error must not add a client
        else:
            blocks = self._cohort()
            flights = self._start_flights(torch.cat([NO_CLIENTS, *blocks]).numpy())
            cohort_size = len(flights.clients)
            if (flights.fates == ARRIVES).all():
                self._arrived = flights
                return blocks
        return self._accept_first_arrivals(flights, cohort_size)

    def _accept_first_arrivals(self, flights: Flights, cohort_size: int) -> list[Tensor]:
        """Return the blocks of the first clients whose updates arrive, and count the others as lost or late."""
        by_end = flights.ends.argsort(kind="stable")
        accepted = by_end[flights.fates[by_end] == ARRIVES][:cohort_size]
        self._arrived = Flights(flights.clients[accepted], flights.ends[accepted], flights.fates[accepted])
        if len(accepted) < cohort_size:  # the server also waits for those that will never answer
            self._waits_until = float(flights.ends[flights.fates != ARRIVES].max(initial=self.now))
        end = self._arrived.ends.max(initial=self._waits_until)
        self.lost = int(np.count_nonzero((flights.fates == LOST) & (flights.ends <= end)))
        self.late = len(flights.clients) - len(accepted) - self.lost
        return self.federation.participants.blocks(np.sort(self._arrived.clients))

    def find_present(self) -> Array:
        """Return the clients bool[N] that have joined and are not away for some rounds."""
        return ~self.federation.participants.find_away(self.round)

    def dispatch(self, idle: Array, count: int) -> Flights:
        """Select up to `count` of the clients idle bool[N] that are online, and send them the model now."""
        if self.devices.windows is not None:
            idle = idle & (self.devices.online_s(self.now) > 0)
        clients = np.flatnonzero(idle)
        self._polled = {}
        self._poll_s = 0.0
        if len(clients):
            clients = self._select(clients, min(count, len(clients)))
        return self._start_flights(clients)

    def _select(self, clients: Array, count: int) -> Array:
        name = self.federation.experiment.federation.selection.name
        subject = f"{round_name(self.round)}: federation.selection {name!r}"
        try:
            chosen = np.asarray(self.federation.selection.select(self._candidates(torch.from_numpy(clients)), count))
        except FedgenError:
            raise
        except Exception as error:
            raise FedgenError(f"{subject} failed: {format_exception(error)}") from error
        if not _is_valid_selection(chosen, clients, count):
            raise FedgenError(
                f"{subject} must return at most {count} different integers of candidates.clients, and returned "
                f"{str(chosen.tolist())[:80]}"
            )
        return chosen.astype(np.int64)

    def _start_flights(self, clients: Array) -> Flights:
        """Send the model to these clients, and simulate when and how their work ends."""
        seconds = self._round_trip_s(clients)
        self.receivers += len(self._polled.keys() | clients.tolist())
        answered = [client for client, in_time in self._polled.items() if in_time]
        if answered:
            # They have the model already, but the server first waits for all answers.
            saved_s = np.isin(clients, answered) * self.down_bytes * self.devices.down_s[clients]
            seconds = seconds - saved_s + self._poll_s
        fates = np.zeros(len(clients), np.int64)
        if self.devices.dropout or self.devices.windows is not None:
            interrupted_s = self.devices.interrupted_s(clients, self.round, self.now, seconds, self.attempt)
            fates[interrupted_s < inf] = LOST
            seconds = np.minimum(seconds, interrupted_s)
        if self.deadline_s < inf:
            fates[seconds > self.deadline_s] = LATE
            seconds = np.minimum(seconds, self.deadline_s)
        return Flights(clients, self.now + seconds, fates)

    def _round_trip_s(self, clients: Array) -> Array:
        devices = self.devices
        transfer_s = (
            2 * devices.latency_s[clients]
            + self.down_bytes * devices.down_s[clients]
            + self.up_bytes * devices.up_s[clients]
        )
        seconds: Array = transfer_s + devices.training_s[clients]
        return seconds

    def _candidates(self, clients: Tensor, polls_take_time: bool = True) -> Candidates:
        """Describe these clients for the selection strategy, which may ask for their round trips and their losses."""

        def seconds(asked: Tensor) -> Tensor:
            return torch.from_numpy(self._round_trip_s(np.asarray(asked)))

        def losses(asked: Tensor) -> list[Tensor]:
            return self._ask_for_losses(torch.as_tensor(asked), polls_take_time)

        memory = {}
        for name, value in self.session.run_state.schedule.items():
            if name.startswith(SELECTION_MEMORY):
                memory[name.removeprefix(SELECTION_MEMORY)] = value
        counts = self.federation.client_split.counts
        return Candidates(clients, counts, self.round, self.federation.streams, memory, seconds, losses)

    def _ask_for_losses(self, clients: Tensor, takes_time: bool) -> list[Tensor]:
        """Return each client's training losses under the global model, or -inf if its answer is too late."""
        experiment = self.federation.experiment
        refusal = why_no_losses(experiment, self.federation)
        if refusal:
            raise FedgenError(refusal)
        in_time = self._poll(clients.numpy()) if takes_time else np.ones(len(clients), bool)
        requests = [(self.round, block) for block in clients.split(int(experiment.training.block)) if len(block)]
        results = self.session.run_evaluation(training_losses, requests, self.session.run_state.state)
        losses = [client_losses for result in results for client_losses in result]
        for position in np.flatnonzero(~in_time):
            losses[position] = torch.full_like(losses[position], -inf)
        return losses

    def _poll(self, clients: Array) -> Array:
        """Account for clients[n] that download the model and evaluate it, and return bool[n] whose answers count.

        The server does not wait for a client that could not also train before the deadline.
        """
        devices = self.devices
        batch_size = self.federation.experiment.training.batch_size
        batches = -(-self.federation.counts.numpy()[clients] // batch_size)  # rounded up
        transfer_s = 2 * devices.latency_s[clients] + self.down_bytes * devices.down_s[clients]
        answer_s = transfer_s + FORWARD_PASS * batches * devices.step_s[clients]
        work_s = self._round_trip_s(clients) - self.down_bytes * devices.down_s[clients]
        in_time: Array = self._poll_s + answer_s + work_s <= self.deadline_s
        self._poll_s += float(answer_s[in_time].max(initial=0))
        self._polled |= zip(clients.tolist(), in_time.tolist(), strict=True)
        return in_time

    def schedule(self, outcome: Outcome) -> Tensors:
        """Advance the clock to the end of the round, and let the selection strategy remember its clients."""
        arrived = self._arrived
        schedule = {}
        ends = arrived.ends
        sizes = message_sizes(outcome, self.broadcast, self.federation.method.layout)
        if sizes:
            # The arrivals were simulated with the expected size of an update. Correct them by the actual sizes.
            actual_bytes = np.array([sizes.get(client, self.up_bytes) for client in arrived.clients.tolist()])
            delay_s = (actual_bytes - self.up_bytes) * self.devices.up_s[arrived.clients]
            ends = np.minimum(ends + delay_s, self.now + self.deadline_s)
            schedule[UPLOAD_BYTES] = scalar(sum(sizes.values()) / len(sizes))
        self.now = max(self.now, self._waits_until, *ends.tolist())
        if self.federation.experiment.federation.selection.name != "uniform" and not self.broadcast.everyone:
            admitted = self._candidates(outcome.inbox.clients.sort().values, polls_take_time=False)
            memory = self.federation.selection.remember(admitted)
            schedule |= {SELECTION_MEMORY + name: value for name, value in memory.items()}
        return {**self.session.run_state.schedule, **schedule, NOW: scalar(self.now)}

    def extend_record(self, record: RoundRecord) -> RoundRecord:
        if not self.federation.experiment.timed:
            return record
        return with_time(record, self.now, self.late, self.lost)


def _is_valid_selection(chosen: Array, candidates: Array, count: int) -> bool:
    """Return whether `chosen` lists at most `count` different ones of the sorted candidates."""
    is_integer_list = chosen.ndim == 1 and (chosen.dtype.kind in "iu" or not len(chosen))
    if not is_integer_list:
        return False
    nearest = candidates.take(candidates.searchsorted(chosen), mode="clip")
    are_distinct = len(set(chosen.tolist())) == len(chosen)
    return bool((nearest == chosen).all()) and are_distinct and len(chosen) <= count


def with_time(record: RoundRecord, now: float, late: int, lost: int) -> RoundRecord:
    """Add the clock to a record, and the clients that were too slow or dropped out."""
    clients = record.clients
    if late or lost:
        clients = replace(clients, late=clients.late + late, lost=clients.lost + lost)
    return replace(record, simulated_s=now, clients=clients)
