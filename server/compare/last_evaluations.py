"""Metrics such as `last_5_accuracy`: the mean of a metric over the last evaluations of a run."""

import re
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from fedgen.errors import SettingError
from fedgen.evaluation.units import Units
from fedgen.server.compare.round_means import with_round_means
from fedgen.server.compare.runs import Run
from fedgen.server.store.stored_run import direction_of

LAST_EVALUATIONS = re.compile(r"last_(?P<count>[1-9]\d*)_(?P<metric>.+)")


def with_means_of_last(runs: Sequence[Run], metrics: Sequence[str]) -> list[Run]:
    """Give the runs those of the metrics that are such means. Raises SettingError if all runs are too short."""
    for name in metrics:
        if match := LAST_EVALUATIONS.fullmatch(name):
            count = int(match["count"])
            most = max((len(run.evaluations) for run in runs if run.is_usable), default=count)
            if most < count:
                raise SettingError(f"{name}: no run has {count} evaluations, only up to {most}; name fewer")
            runs = [_with_mean(with_round_means(run, [match["metric"]]), name, match["metric"], count) for run in runs]
    return list(runs)


def _with_mean(run: Run, name: str, metric: str, count: int) -> Run:
    """Add the moving mean as a curve, and its end as a metric. It needs a finite value in each of its evaluations."""
    by_round = dict(run.points.get(metric, ()))
    windows = (run.evaluations[end - count : end] for end in range(count, len(run.evaluations) + 1))
    curve = {rounds[-1]: fmean(by_round[at] for at in rounds) for rounds in windows if by_round.keys() >= set(rounds)}
    if not curve or run.evaluations[-1] not in curve:
        return run
    lower_is_better = direction_of(metric, run.directions)
    direction = {} if lower_is_better is None else {name: lower_is_better}
    return replace(
        run,
        metrics={**run.metrics, name: curve[run.evaluations[-1]]},
        points={**run.points, name: list(curve.items())},
        directions={**run.directions, **direction},
        units=Units(run.units.in_per_cent | {name}) if run.units.is_per_cent(metric) else run.units,
    )
