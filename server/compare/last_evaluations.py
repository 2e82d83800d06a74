"""Metrics such as `last_5_accuracy`: the mean of a metric over the last evaluations of a run."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from fedgen.errors import SettingError
from fedgen.evaluation.units import Units
from fedgen.server.compare.runs import Run

LAST_EVALUATIONS = re.compile(r"last_(?P<count>[1-9]\d*)_(?P<metric>.+)")


def with_means_of_last(runs: Sequence[Run], metrics: Sequence[str]) -> list[Run]:
    """Give the runs those of the metrics that are such means. Raises SettingError if all runs are too short."""
    for name in metrics:
        if match := LAST_EVALUATIONS.fullmatch(name):
            count = int(match["count"])
            most = max((len(run.evaluations) for run in runs if run.is_usable), default=count)
            if most < count:
                raise SettingError(f"{name}: no run has {count} evaluations, only up to {most}; name fewer")
            runs = [_with_mean(run, name, match["metric"], count) for run in runs]
    return list(runs)


def _with_mean(run: Run, name: str, metric: str, count: int) -> Run:
    """Add the mean, unless the run has too few evaluations, or one of them lacks a finite value."""
    by_round = dict(run.points.get(metric, ()))
    values = [by_round[round] for round in run.evaluations[-count:] if round in by_round]
    if len(values) < count:
        return run
    direction = {name: run.directions[metric]} if metric in run.directions else {}
    units = Units(run.units.in_per_cent | {name}) if run.units.is_per_cent(metric) else run.units
    metrics = {**run.metrics, name: fmean(values)}
    return replace(run, metrics=metrics, directions={**run.directions, **direction}, units=units)
