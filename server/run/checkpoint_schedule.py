"""The checkpoint schedule: every so many rounds, or by the time that the run and its checkpoints take."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from time import monotonic
from typing import Literal

RATIO = 12
"""The minimum time between "auto" checkpoints over the time of one. They take 8 %, which leaves room for a slow one."""

SHORTEST_S, LONGEST_S, FRACTION_OF_RUN = 1.2, 60.0, 0.1
"""Quick checkpoints are this fraction of the run's time apart, within these limits, so that they spare the disk."""


@dataclass
class RunClock:
    """The wall time of a run. `began` is a value of `monotonic()`, and `earlier_s` the time before a resume."""

    began: float
    earlier_s: float = 0.0

    def seconds(self) -> float:
        return round(self.earlier_s + monotonic() - self.began, 3)


class CheckpointSchedule:
    """The schedule `runtime.checkpoint_every`, a number of rounds or "auto".

    `run_seconds` returns the wall time of the run, including that before a resume.
    """

    def __init__(self, every: int | Literal["auto"], run_seconds: Callable[[], float]) -> None:
        self._every = every
        self._run_seconds = run_seconds
        self._cost_s = 0.0
        self.restart()

    def restart(self) -> None:
        """Count from now, as the run has just saved or loaded a checkpoint."""
        self._saved_at_s = self._round_began_s = self._run_seconds()

    def due(self, round: int) -> bool:
        """Return whether a checkpoint is due before that round. Call it once after every round."""
        if self._every != "auto":
            return round % self._every == 0
        now_s = self._run_seconds()
        round_s = now_s - self._round_began_s
        self._round_began_s = now_s
        if round in (0, 1):  # after the setup exchanges and the first round: a run that cannot save fails at once
            return True

        # Save now if a kill at the end of the next round would lose more than the interval.
        unsaved_s = now_s - self._saved_at_s
        interval_s = min(max(FRACTION_OF_RUN * now_s, SHORTEST_S), LONGEST_S)
        return unsaved_s + round_s > interval_s and unsaved_s >= RATIO * self._cost_s

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Time the checkpoint that the block writes."""
        began_s = self._run_seconds()
        yield
        self._cost_s = self._run_seconds() - began_s
        self.restart()
