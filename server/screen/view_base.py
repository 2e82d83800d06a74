"""Shared by the views of runs and studies: log lines, loading progress, and totals over the rounds."""

import time
from abc import abstractmethod
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import asdict
from math import ceil, lcm
from typing import ClassVar, TextIO

from fedgen.evaluation.units import Units
from fedgen.files.progress import reporting_to
from fedgen.server.early_stopping import Directions, Points, SelectedRound, best, select_round
from fedgen.server.formatting import (
    OUTCOMES,
    format_count,
    human_seconds,
    leading_metric,
    measures,
    members_of,
    printable,
    round_name,
)
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import Event, RoundRecord

FIRST_S = 1.0
"""The delay before loading progress is shown."""


def say(stream: TextIO, line: str) -> None:
    """Print a line of a log, whatever its encoding."""
    encoding = getattr(stream, "encoding", None) or "utf-8"
    print(printable(line).encode(encoding, "replace").decode(encoding), file=stream, flush=True)


class Paced:
    """Forwards progress reports after a second, and then at a limited rate."""

    def __init__(self, show: Callable[[str], None], every_s: float, clock: Callable[[], float] = time.monotonic):
        self.show, self.every_s, self.clock = show, every_s, clock
        self.began = clock()
        self.next = self.began + FIRST_S

    def __call__(self, what: str) -> None:
        now = self.clock()
        if now >= self.next:
            self.next = now + (self.every_s or now - self.began)
            self.show(what)


class ProgressView(Observer):
    """An observer that also shows the progress of loading."""

    reading_every_s: ClassVar[float] = 0.0
    """Seconds between two lines; 0: each comes twice as late as the one before."""

    is_of_command: ClassVar[bool] = True
    """Whether the command line shows the view, where no caller receives the run's exception."""

    @abstractmethod
    def reading(self, what: str) -> None:
        """Show what is being loaded, until `start` or the end of the view."""

    def on_clients_done(self, done: int, clients: int) -> None:
        """Report that `done` of the current round's clients have finished."""


def show_progress(observers: Iterable[Observer]) -> AbstractContextManager[None]:
    """Return a context in which the views among the observers show loading progress."""
    return reporting_to(
        *(Paced(each.reading, each.reading_every_s) for each in observers if isinstance(each, ProgressView))
    )


LONG_S = 5.0
"""Seconds after which a round says how far it is."""

Clock = Callable[[], float]

RECENT_ROUNDS = 50
"""The minimum number of rounds over which the pace is measured."""


class Tally:
    """Totals over the records so far; the pace counts only rounds of this process. Accuracies are fractions."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self.clock = clock
        self.directions: Directions = {}
        self.leading = ""
        self.rounds, self._is_open_ended = 0, False
        self.members = "clients"
        self._recent_rounds = RECENT_ROUNDS
        self._empty()

    def _empty(self) -> None:
        self.forecast_s = 0.0
        self.done = 0
        self.at = 0
        self.exchanges = 0
        self.last: dict[str, int] = dict.fromkeys(OUTCOMES, 0)
        self.total: dict[str, int] = dict.fromkeys(OUTCOMES, 0)
        self.skipped = 0
        self.up = 0
        self.down = 0
        self.histories: dict[str, Points] = {}
        self._best_positions: dict[str, int] = {}  # in the histories, so that no display searches them
        self.latest: dict[str, float | str | None] = {}
        self.units = Units()
        self.missing: tuple[str, ...] = ()
        self._failed: list[str] = []
        self.began = self.clock()
        self.wait_for("")

    def begin(self, plan: Plan) -> None:
        # Unlearning cleans only the last model, so no other round may be named as the best.
        self.directions = {} if plan.experiment.aggregation.unlearning_samples else plan.directions
        self.leading = plan.leading
        self.rounds, self._is_open_ended = plan.rounds, plan.is_open_ended
        self.members = members_of(plan.experiment.federation.mode)
        # Every window has equally many evaluations and checkpoints, however rare and costly they are.
        intervals = plan.experiment.federation.evaluate_every, plan.experiment.runtime.checkpoint_every
        period = lcm(*(interval for interval in intervals if isinstance(interval, int) and interval < plan.rounds))
        self._recent_rounds = period * ceil(RECENT_ROUNDS / period)
        self._empty()
        self.units = Units(plan.in_per_cent).after(*(record.metrics for record in plan.earlier))
        self.forecast_s = plan.round_s
        self.began -= plan.earlier_s
        for record in plan.earlier:
            self._count(record)
        self.done = max(0, plan.first_round)

    def wait_for(self, what: str) -> None:
        """Rounds wait for something, or begin (what = ""): the pace is measured again."""
        self.waiting = what
        self.finished = 0, 0
        self.stamps: deque[float] = deque([self.clock()], maxlen=self._recent_rounds + 1)

    def on_event(self, event: Event) -> None:
        """Record a named client that has failed in the current round."""
        if event.event == "failed" and "name" in event.details:
            self._failed.append(printable(str(event.details["name"])))

    def add(self, record: RoundRecord) -> None:
        self.missing = tuple(dict.fromkeys(self._failed))
        self._failed.clear()
        self.stamps.append(self.clock())
        self.finished = 0, 0
        self._count(record)

    def _count(self, record: RoundRecord) -> None:
        self.at = record.round
        self.exchanges += record.round < 0
        self.done = max(self.done, record.round + 1)
        self.rounds = max(self.rounds, self.done)  # a Flower app may not say how many it runs
        self.skipped += record.skipped
        self.last = asdict(record.clients)
        for outcome, count in self.last.items():
            self.total[outcome] += count
        self.up += record.bytes.up
        self.down += record.bytes.down
        before, self.units = self.units, self.units.after(record.metrics)
        for name, history in self.histories.items() if self.units != before else ():
            if not before.is_per_cent(name):
                history[:] = [(round, self.units.as_fraction(name, value)) for round, value in history]
        for name, value in measures(self.units.as_fractions(record.metrics)).items():
            self.latest[name] = value
            if isinstance(value, float):
                self._add_point(name, (record.round, value))

    def _add_point(self, name: str, point: tuple[int, float]) -> None:
        history = self.histories.setdefault(name, [])
        history.append(point)
        if name in self.directions:
            leader = history[self._best_positions.setdefault(name, 0)]
            if best([leader, point], self.directions[name]) != leader:
                self._best_positions[name] = len(history) - 1

    @property
    def metric(self) -> str | None:
        return leading_metric(self.latest, self.leading)

    def chosen(self, name: str) -> SelectedRound | None:
        """The metric at the round that the validation set chooses so far, if there is one."""
        # `select_round` needs only each metric's best point, and the values of this metric in those rounds.
        best_points = {by: self.histories[by][position] for by, position in self._best_positions.items()}
        history = self.histories.get(name, [])
        positions = [bisect_left(history, (round,)) for round, _ in best_points.values()]

        short_histories = {by: [point] for by, point in best_points.items()}
        short_histories[name] = [history[position] for position in positions if position < len(history)]
        return select_round(name, short_histories, self.directions)

    @property
    def progress(self) -> str:
        """The finished and planned rounds (or setup exchanges, without rounds), and the clients of a long round."""
        done, clients = self.finished
        within = f", {done}/{clients} {self.members}" if clients and self.clock() - self.stamps[-1] >= LONG_S else ""
        if self._is_open_ended:
            return f"{format_count(self.done, 'round')}{within}"
        if self.rounds == 0:
            return f"{format_count(self.exchanges, 'exchange')}{within}"
        return f"{round_name(-1) + ', ' if self.at < 0 else ''}{self.done}/{self.rounds} rounds{within}"

    @property
    def seconds_a_round(self) -> float | None:
        """Mean over the recent rounds; None before the first one has ended."""
        stamps = self.stamps
        return (stamps[-1] - stamps[0]) / (len(stamps) - 1) if len(stamps) > 1 else None

    @property
    def pace(self) -> str:
        """The time per round in words; empty before the first round has ended."""
        seconds = self.seconds_a_round
        step = "a round" if self.rounds else "an exchange"
        return "" if seconds is None else f"{human_seconds(seconds)} {step}"

    @property
    def eta_s(self) -> float | None:
        """The seconds left at the recent pace; in the first round, from its finished clients or the forecast."""
        spent = self.clock() - self.stamps[-1]
        done, clients = self.finished
        begun = spent * clients / done if 4 * done >= clients > 0 else self.forecast_s
        pace = self.seconds_a_round or begun
        left = (self.rounds - self.done - 1) * pace + max(0.0, pace - spent)
        return left if left > 0 else None
