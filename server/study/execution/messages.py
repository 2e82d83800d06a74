"""The messages that a run's process sends to its study. `name` is always the name of the run."""

import time
from dataclasses import dataclass
from multiprocessing.connection import Connection

from fedgen.basics.notes import Topic, WarningNote, topic_of
from fedgen.evaluation.metric_names import MetricName
from fedgen.server.formatting import format_metric, leading_metric, measures
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import RoundRecord

PROGRESS_INTERVAL_S = 0.5
"""The minimum time between two `Progress` messages of a run."""

TOPICS_OF_ALL_RUNS = (Topic.PROJECT, Topic.COMMON)
"""The topics of the notes that every run would repeat, such as those on the user's code. A study shows each once."""


@dataclass(frozen=True)
class Progress:
    """A run has finished `done` of its `rounds`. `metric` is its leading metric, formatted for display."""

    name: str
    done: int
    rounds: int
    metric: str = ""


@dataclass(frozen=True)
class RunEvent:
    """A notable event during the rounds of a run, such as a lost worker."""

    name: str
    what: str


@dataclass(frozen=True)
class TerminalMessage:
    """Lines for the terminal: what a run's Ray workers have printed, or else a note that every view must show."""

    name: str
    text: str
    is_note: bool = False


@dataclass(frozen=True)
class Ended:
    """The end of a run, with the state of its result, or "refused" if it could not begin.

    If it `has_changed_variables` of the user's modules, such as a random generator, its process takes no further run.
    """

    name: str
    state: str
    message: str = ""
    metric: str = ""
    has_changed_variables: bool = False


@dataclass(frozen=True)
class RunWarning:
    """A warning of a run, which the study shows once for all runs that have it."""

    name: str
    warning: WarningNote


@dataclass(frozen=True)
class DataSummary(TerminalMessage):
    """How a run has read the user's data. A study shows each of its lines for one run only."""


@dataclass(frozen=True)
class GpuPlan:
    """So many runs with the memory plan of this one may share its GPU."""

    name: str
    fitting: int


@dataclass(frozen=True)
class GivesWay:
    """A run's process is about to end, as the run cannot share its GPU.

    The run has `lacked_memory`, or the GPU `is_exclusive` to one process, or else the run plans to use more memory.
    """

    name: str
    lacked_memory: bool = False
    is_exclusive: bool = False


RunMessage = Progress | RunEvent | RunWarning | TerminalMessage | Ended


class MessageSender(Observer):
    """Sends the events of a run to its study.

    The run calls `start`, `doing`, `note` and `round`, as for any observer. Warnings, the steps of its preparation and
    its workers' output do not reach observers, so `run_job` passes these to the methods `on_...`.
    """

    def __init__(self, name: str, connection: Connection, hides_test_metrics: bool = False) -> None:
        self.name = name
        self.hides_test_metrics = hides_test_metrics
        self.connection = connection
        self.rounds = 0
        self._sent_at = 0.0
        self._is_past_introduction = False
        self._leading_metric = ""

    def start(self, plan: Plan) -> None:
        self.rounds = plan.rounds
        self._leading_metric = plan.leading
        if plan.data_summary:
            self.connection.send(DataSummary(self.name, "\n".join(plan.data_summary)))
        done = max(plan.first_round, 0)  # setup rounds have negative numbers
        self.connection.send(Progress(self.name, done, plan.rounds))

    def doing(self, what: str) -> None:
        """Take the first activity that a run announces as the end of its introductory notes."""
        self._is_past_introduction = True

    def note(self, message: str) -> None:
        """Send a note. Most introductory ones are dropped, as they would appear once for each run."""
        if topic_of(message) in (Topic.WAITING, *TOPICS_OF_ALL_RUNS):
            self.connection.send(TerminalMessage(self.name, message, is_note=True))
        elif self._is_past_introduction and not isinstance(message, WarningNote) and topic_of(message) != Topic.METHOD:
            self.connection.send(RunEvent(self.name, message))

    def on_warning(self, warning: WarningNote) -> None:
        if warning.topic != Topic.PROJECT:  # `note` sends these
            self.connection.send(RunWarning(self.name, warning))

    def on_preparation(self, activity: str) -> None:
        """Of the steps before the first round, report only those in which the run has to wait."""
        if topic_of(activity) == Topic.WAITING:
            self.note(activity)

    def on_output(self, text: str) -> None:
        self.connection.send(TerminalMessage(self.name, text))

    def round(self, record: RoundRecord) -> None:
        if time.monotonic() - self._sent_at >= PROGRESS_INTERVAL_S:
            self._sent_at = time.monotonic()
            metric = format_leading_metric(record.metrics, self.hides_test_metrics, self._leading_metric)
            self.connection.send(Progress(self.name, record.round + 1, self.rounds, metric))


def format_leading_metric(metrics: object, hides_test_metrics: bool = False, preferred: str = "") -> str:
    """Format the leading metric, such as "accuracy 97.50 %"."""
    values_by_name = measures(metrics)
    shown = [name for name in values_by_name if not (hides_test_metrics and MetricName.of(name).split == "test")]
    name = leading_metric(shown, preferred)
    return "" if name is None else format_metric(name, values_by_name[name])
