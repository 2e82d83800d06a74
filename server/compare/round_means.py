"""Makes metrics of what rounds log beside their evaluation, such as `exclusion_recall` or `aggregate_seconds`.

The value of such a metric is its mean over the rounds in which it is defined.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from math import isnan
from statistics import fmean

from fedgen.server.compare.runs import Run
from fedgen.server.store.stored_run import LOGGED_DIRECTIONS


def logged_names(runs: Sequence[Run]) -> list[str]:
    """Return the names that these runs have logged, and that are not those of a run's own metrics."""
    metrics = {name for run in runs for name in run.metrics.keys() - run.logged.keys()}
    return [name for name in dict.fromkeys(name for run in runs for name in run.logged) if name not in metrics]


def is_round_mean(runs: Sequence[Run], metric: str) -> bool:
    if any(metric in run.logged for run in runs):
        return True
    return metric in LOGGED_DIRECTIONS and not any(metric in run.metrics for run in runs)


def with_round_means(run: Run, names: Collection[str]) -> Run:
    """Give a run the metric and the curve of each of these names that it has logged."""
    points = {
        name: [
            (round, value) for round, value in zip(run.logged_rounds, run.logged[name], strict=True) if not isnan(value)
        ]
        for name in names
        if name in run.logged and name not in run.points
    }
    means = {name: fmean(value for _, value in curve) for name, curve in points.items()}
    return replace(run, metrics={**run.metrics, **means}, points={**run.points, **points}) if points else run
