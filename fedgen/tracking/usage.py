"""Where the time of a run on Ray workers goes: the totals of each worker, and the time outside rounds."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import Any


@dataclass(frozen=True)
class WorkerUsage:
    """The seconds that a worker has computed, and the bytes that it has received and sent."""

    busy_s: float = 0.0
    bytes: int = 0

    def __add__(self, other: WorkerUsage) -> WorkerUsage:
        return WorkerUsage(self.busy_s + other.busy_s, self.bytes + other.bytes)


@dataclass(frozen=True)
class ClusterUsage:
    """The contents of usage.json: the totals by worker, and the coordinator's seconds outside rounds by activity."""

    workers: Mapping[str, WorkerUsage] = field(default_factory=dict)
    outside_rounds_s: Mapping[str, float] = field(default_factory=dict)

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> ClusterUsage:
        """Read the result of `dataclasses.asdict`. Raises ValueError for anything else."""
        try:
            workers = {
                name: WorkerUsage(_amount(each["busy_s"]), int(_amount(each["bytes"])))
                for name, each in record["workers"].items()
            }
            return cls(workers, {name: _amount(seconds) for name, seconds in record["outside_rounds_s"].items()})
        except (AttributeError, KeyError, TypeError, OverflowError) as error:
            raise ValueError(f"{type(error).__name__}: {error}") from error

    def __add__(self, other: ClusterUsage) -> ClusterUsage:
        workers, outside = dict(self.workers), dict(self.outside_rounds_s)
        for name, usage in other.workers.items():
            workers[name] = workers.get(name, WorkerUsage()) + usage
        for name, seconds in other.outside_rounds_s.items():
            outside[name] = outside.get(name, 0.0) + seconds
        return ClusterUsage(workers, outside)


def _amount(value: Any) -> float:
    if not isfinite(value) or value < 0:
        raise ValueError(f"{value!r} is not an amount")
    return float(value)
