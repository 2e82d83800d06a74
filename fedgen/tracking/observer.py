"""The interface of observers (callbacks), such as live views, custom logs and experiment trackers.

Observers are created before the run folder exists, so they open files and connections in `start`. They are called
synchronously and in list order (`end` in reverse), so a slow service slows the run. A resumed run may repeat the rounds
after its last checkpoint. Workers do not load observers, which may change between `run` and `resume`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from fedgen.tracking.record import Event, RoundRecord
from fedgen.tracking.result import Result
from fedgen.tracking.usage import ClusterUsage

if TYPE_CHECKING:
    from fedgen.settings.experiment import Experiment


def discard_note(message: str) -> None:
    """Discard a note; the default for a plan that belongs to no run."""


@dataclass(frozen=True)
class Plan:
    """The information that an observer receives before the first round.

    Attributes:
        experiment: The experiment, with every key and with "auto" resolved.
        folder: The run folder.
        directions: {metric: whether lower is better}, for the metrics that declare it.
        first_round: The round with which this process begins.
        earlier: The records of the rounds before it, if the run is resumed.
        earlier_s: The seconds that the run has taken so far.
        run_id: A unique identifier, which stays the same when the run is resumed.
        data: The `data_summary`, and unless the run is resumed, a line on each column of a table.
        note: Sends a message to the user, through the `note` method of all observers.
        blocks_waiting: Returns the number of blocks of the current step without a result. Any thread may call it.
        round_s: The estimated seconds per round, from a trial of a few steps; 0 if unknown.
        usage: Returns this process's totals by Ray worker, and its time outside rounds. Any thread may call it.
        leading: The metric that `training.evaluate` puts first; empty without that function.
        in_per_cent: The metrics that a trial of that function has found to be in per cent, and not fractions.
        data_summary: Lines that name the clients, test samples, classes and attackers of the user's data.
    """

    experiment: "Experiment"
    folder: Path
    directions: Mapping[str, bool] = field(default_factory=dict)
    first_round: int = 0
    earlier: tuple[RoundRecord, ...] = ()
    earlier_s: float = 0.0
    run_id: str = ""
    data: tuple[str, ...] = ()
    note: Callable[[str], None] = field(default=discard_note, repr=False, compare=False)
    blocks_waiting: Callable[[], int] = field(default=int, repr=False, compare=False)
    round_s: float = 0.0
    usage: Callable[[], ClusterUsage] = field(default=ClusterUsage, repr=False, compare=False)
    leading: str = ""
    in_per_cent: frozenset[str] = frozenset()
    data_summary: tuple[str, ...] = ()

    @property
    def title(self) -> str:
        return self.experiment.experiment.name

    @property
    def rounds(self) -> int:
        """The planned total number of rounds."""
        return self.experiment.federation.rounds

    @property
    def is_open_ended(self) -> bool:
        """Whether `rounds` is a placeholder, as for a Flower app whose configuration does not name its rounds."""
        return self.experiment.data.dataset.name == "app" and self.rounds == 1


class Observer:
    """Base class of callbacks that watch a run. A subclass overrides the methods it needs.

    The methods are called one at a time, in the process that runs the experiment. A round is written to the run folder
    before `round` is called. An observer that raises is dropped, an event records that, and the run continues.
    To stop the run, call `sys.exit`. Once its folder is complete, it raises a `RunStopped` that is also a `SystemExit`.
    Optuna's `TrialPruned` stops it too, and is then raised again.
    """

    def start(self, plan: Plan) -> None:
        """Handle the start of a run, or its resumption after the last checkpoint.

        Args:
            plan: The experiment, the run folder and the earlier rounds.
        """

    def doing(self, what: str) -> None:
        """Handle a change of what the next round is waiting for.

        Args:
            what: The activity, such as starting workers; "" when the round begins.
        """

    def round(self, record: RoundRecord) -> None:
        """Handle the end of a round.

        Args:
            record: Its metrics, outcomes, traffic and times.
        """

    def event(self, event: Event) -> None:
        """Handle an event that was written to events.jsonl. The events of a round come just before `round`.

        Args:
            event: The event.
        """

    def note(self, message: str) -> None:
        """Handle a warning or an event that deserves the user's attention.

        Args:
            message: The text to show.
        """

    def end(self, result: Result) -> None:
        """Handle the end of the run, in any state. It is not called after a kill or a second Ctrl-C.

        Args:
            result: The result of the run.
        """
