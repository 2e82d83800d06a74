"""The unit of metrics such as accuracy, which the user's code may give in per cent instead of as a fraction.

Records and results keep the user's values. Code that shows metrics takes fractions, so it converts them first.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Any

from fedgen.evaluation.metric_names import ATTACK_PREFIXES, SUCCESS_METRICS, MetricName

IN_PER_CENT = "in_per_cent"
"""In environment.json: the metrics that the trial of `training.evaluate` has found to be in per cent, if any."""


def is_above_one(value: object) -> bool:
    """Return whether a value is too large for a fraction, by more than rounding."""
    return isinstance(value, int | float) and isfinite(value) and value > 1 + 1e-5


def _source_of(name: str) -> str:
    """Return the metric of the user's code from which a reported one is computed. Training may have other code."""
    metric = MetricName.of(name)
    measure = "accuracy" if metric.measure in SUCCESS_METRICS else metric.measure
    for prefix in ATTACK_PREFIXES:
        measure = measure.removeprefix(prefix)
    return str(MetricName(measure, "train" if metric.split == "train" else "test"))


@dataclass(frozen=True)
class Units:
    """The metrics of a run that are in per cent. One value above 1 shows that for all rounds and held-out sets.

    >>> units = Units().after({"accuracy": 80.0})
    >>> units.as_fractions({"validation_accuracy": 0.5, "train_accuracy": 0.5, "loss": 2.0})
    {'validation_accuracy': 0.005, 'train_accuracy': 0.5, 'loss': 2.0}
    """

    in_per_cent: frozenset[str] = frozenset()

    @classmethod
    def recorded_in(cls, environment: Mapping[str, Any]) -> Units:
        return cls(frozenset(environment.get(IN_PER_CENT, ())))

    def after(self, *measured: object) -> Units:
        """Add what these mappings {metric: value} show. Other arguments, such as None, are ignored."""
        names = {name for each in measured if isinstance(each, Mapping) for name in _above_one(each)}
        return Units(self.in_per_cent | {_source_of(name) for name in names if MetricName.of(name).is_share})

    def is_per_cent(self, name: str) -> bool:
        return bool(self.in_per_cent) and MetricName.of(name).is_share and _source_of(name) in self.in_per_cent

    def as_fraction(self, name: str, value: Any) -> Any:
        return value / 100 if isinstance(value, int | float) and self.is_per_cent(name) else value

    def as_fractions(self, metrics: Any) -> Any:
        """Convert a mapping {metric: value}. Anything else, such as None, is returned as it is."""
        if not (self.in_per_cent and isinstance(metrics, Mapping)):
            return metrics
        return {name: self.as_fraction(name, value) for name, value in metrics.items()}


def _above_one(metrics: Mapping[str, object]) -> Iterable[str]:
    return (name for name, value in metrics.items() if is_above_one(value))
