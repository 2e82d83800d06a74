"""A run that lasts as long on every machine."""

import time
from dataclasses import dataclass
from pathlib import Path

from fedgen import Observer, RoundRecord


@dataclass(frozen=True)
class Pace(Observer):
    """Round r begins no sooner than r times round_s after the first has ended.  clock: a file of that moment."""

    round_s: float
    clock: str

    def round(self, record: RoundRecord) -> None:
        if not Path(self.clock).exists():
            Path(self.clock).touch()
        time.sleep(max(0.0, (record.round + 1) * self.round_s - self.seconds))

    @property
    def seconds(self) -> float:
        """Since the first round has ended."""
        return time.time() - Path(self.clock).stat().st_mtime
