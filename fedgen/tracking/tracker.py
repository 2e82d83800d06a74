"""The base class of experiment trackers, which keeps one tracker run per run, across resumes."""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from importlib.util import find_spec
from typing import ClassVar

from fedgen.basics.sharing.masking import mask_settings
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import RoundRecord
from fedgen.tracking.result import Result

Setting = str | int | float | bool


class TrackerLog(ABC):
    """A run's log in a tracker."""

    @abstractmethod
    def add(self, round: int, numbers: Mapping[str, float]) -> None:
        """Log the numbers of a round. A resumed run first repeats its earlier rounds."""

    @abstractmethod
    def close(self, result: Result) -> None:
        """Log the run's end state and the figures of its report, if it has one."""


@dataclass(frozen=True, kw_only=True)
class Tracker(Observer, ABC):
    """An observer that sends settings, metrics and figures to a tracker, whose import name is `package`."""

    package: ClassVar[str]
    _logs: list[TrackerLog] = field(default_factory=list, init=False, repr=False, compare=False)

    @abstractmethod
    def log_of(self, plan: Plan) -> TrackerLog:
        """Reopen the log of a resumed run, or create one with the run's name and settings."""

    def check(self) -> None:
        """Raise SettingError if the package is not installed."""
        if find_spec(self.package) is None:
            raise SettingError(
                f"tracking.observers: the package {self.package!r} is not installed; pip install {self.package}"
            )

    def start(self, plan: Plan) -> None:
        self._logs[:] = [self.log_of(plan)]
        for record in plan.earlier:
            self.round(record)

    def round(self, record: RoundRecord) -> None:
        self._logs[0].add(record.round, numbers(record))

    def end(self, result: Result) -> None:
        self._logs.pop().close(result)


def numbers(record: RoundRecord) -> dict[str, float]:
    """Metrics by their names; counts, bytes and seconds as "clients/admitted", "bytes/up", "seconds/train"."""
    metrics = {name: value for name, value in record.metrics.items() if value is not None}
    metrics |= {} if record.simulated_s is None else {"simulated_s": record.simulated_s}
    groups = {"clients": asdict(record.clients), "bytes": asdict(record.bytes), "seconds": record.seconds}
    return metrics | {f"{group}/{name}": float(value) for group, of in groups.items() for name, value in of.items()}


def settings(experiment: Experiment) -> dict[str, Setting]:
    """{dotted key: value} of all settings that have one, with credentials hidden; lists as JSON.

    >>> settings(Experiment())["training.optimizer.name"]
    'sgd'
    """
    return dict(_flat("", mask_settings(experiment.model_dump())))


def _flat(path: str, value: object) -> Iterator[tuple[str, Setting]]:
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _flat(f"{path}.{key}" if path else key, item)
    elif isinstance(value, Setting):
        yield path, value
    elif value is not None:
        yield path, json.dumps(value)


def outcome(result: Result) -> dict[str, str]:
    """Return the run's end state as text tags."""
    best = {} if result.best is None else {"best_round": str(result.best.round)}
    return {"state": result.state, "message": result.message, "sha256": result.sha256, **best}
