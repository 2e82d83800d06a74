"""Expands a sweep into its runs.

`tables` is the experiment as nested dictionaries, and `source` names its file in messages. A *point* is the {dotted
key: value} that the sweep sets for one run (`points.py`). Points that give equal experiments share one run.
"""

from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import TypeVar

from fedgen.basics.json_types import Table
from fedgen.errors import MOST_SHOWN, SettingError
from fedgen.server.compare.differences import as_hashable
from fedgen.server.compare.labels import format_distinctly, short_names
from fedgen.server.study.conditions import Point, Tables, check_conditions, check_labels
from fedgen.server.study.points import enumerate_points
from fedgen.server.study.table import Sweep, parse_sweep
from fedgen.settings.experiment import Experiment, experiment_of, with_overrides

MAX_NAME_LENGTH = 120

T = TypeVar("T")


@dataclass(frozen=True)
class PlannedRun:
    """One run of a study. Its `id` is the hash of all settings that decide its result.

    Its folder's `name` ends in `id`, unless it continues an earlier run, whose name it then keeps.
    `other_labels` are the labels of the identical runs that were merged into it.
    """

    id: str
    name: str
    point: Point
    experiment: Experiment
    other_labels: tuple[str, ...] = ()

    def named_by_label(self) -> PlannedRun:
        """Return the same run with a short name of its label and seed."""
        section = self.experiment.experiment
        prefix = _folder_prefix(f"{section.label}, seed={section.seed}")
        return replace(self, name=prefix + self.id)


def plan_runs(tables: Mapping[str, object], sweep: Sweep, source: str) -> list[PlannedRun]:
    """Validate and return the distinct runs of a sweep, seed by seed. `tables` must not include [sweep]."""
    common = _with_defaults(tables, source)
    runs: dict[str, PlannedRun] = {}
    all_points = list(enumerate_points(sweep, common))
    for name, point, experiment in _apply_to_points(tables, all_points, sweep, source, make=experiment_of):
        run_id = compute_run_id(experiment, experiment.federation.rounds)
        if run_id in runs:
            runs[run_id] = _with_other_label(runs[run_id], experiment.experiment.label)
        else:
            runs[run_id] = PlannedRun(run_id, _folder_prefix(name) + run_id, point, experiment)
    check_conditions(sweep, common, (run.experiment for run in runs.values()), source)
    check_labels(sweep, common, (run.experiment for run in runs.values()), source)
    if not runs:
        raise _nothing_left(source)
    return list(runs.values())


def _with_other_label(run: PlannedRun, label: str) -> PlannedRun:
    if label == run.experiment.experiment.label or label in run.other_labels:
        return run
    return replace(run, other_labels=(*run.other_labels, label))


def precheck_sweep(tables: Tables, source: str) -> None:
    """Report misspelt names in a sweep file at once, before the slow import of torch. Raises SettingError."""
    if "torch" in sys.modules:
        return
    base = {name: table for name, table in tables.items() if name != "sweep"}
    sweep = parse_sweep(tables.get("sweep", {}), source)
    # With conditions, a misspelt name may be in a run that is skipped, and deciding that needs torch. One in `base`
    # concerns the runs whatever the conditions are, so the check continues to report it.
    has_conditions = sweep.when or sweep.skip
    if has_conditions and _has_valid_names(base, source):
        return
    without_seeds = sweep.model_copy(update={"seeds": None})
    _apply_to_points(base, list(enumerate_points(without_seeds, base)), without_seeds, source, make=_check_names)


def _check_names(tables: Table, source: str, point: Point) -> None:
    with_overrides(tables, source, point)  # before torch is imported, this raises SettingError for unknown names


def _has_valid_names(tables: Table, source: str) -> bool:
    try:
        _check_names(deepcopy(tables), source, point={})
    except SettingError:
        return False
    return True


def _apply_to_points(
    tables: Tables, all_points: Sequence[Point], sweep: Sweep, source: str, make: Callable[[Table, str, Point], T]
) -> list[tuple[str, Point, T]]:
    """Call make(tables, source, point) for each point, and return (name, point, result) of each.

    Raises one SettingError with the errors of all points.
    """
    names = _name_points(all_points, short_names(sweep.varying_keys))
    results = []
    runs_by_error: dict[str, list[str]] = {}
    for point, name in zip(all_points, names, strict=True):
        try:
            result = make(deepcopy(dict(tables)), source, deepcopy(point))  # it changes its arguments
            results.append((name, point, result))
        except SettingError as error:
            for line in dict.fromkeys(str(error).removeprefix(f"{source}: ").splitlines()):
                runs_by_error.setdefault(line, []).append(name)
    if runs_by_error:
        errors = _describe_errors(runs_by_error, run_count=len(all_points), has_valid_runs=bool(results))
        raise SettingError(f"{source}: {errors}")
    return results


def plan_first_run(tables: Tables, sweep: Sweep, source: str) -> tuple[str, Experiment]:
    """Return the name and the experiment of a sweep's first run, without checking the others."""
    point = next(enumerate_points(sweep, _with_defaults(tables, source)), None)
    if point is None:
        raise _nothing_left(source)
    [name] = _name_points([point], short_names(sweep.varying_keys))
    return name, experiment_of(deepcopy(dict(tables)), source, deepcopy(dict(point)))


def _nothing_left(source: str) -> SettingError:
    return SettingError(f"{source}: sweep.skip leaves no run; skip fewer combinations")


def _with_defaults(tables: Tables, source: str) -> Tables:
    """Return the tables with their defaults, or unchanged if they are not a valid experiment without the sweep."""
    try:
        return experiment_of(deepcopy(dict(tables)), source).model_dump()
    except SettingError:
        return tables


def _describe_errors(runs_by_error: Mapping[str, Sequence[str]], run_count: int, has_valid_runs: bool) -> str:
    reasons = [error + _in_which_runs(names, run_count) for error, names in runs_by_error.items()]
    lines = reasons[:MOST_SHOWN]
    if len(reasons) > MOST_SHOWN:
        lines.append(f"... and {len(reasons) - MOST_SHOWN} more reasons")
    if has_valid_runs:
        remedy = "leave these out with sweep.skip, or set what only some runs need with sweep.when"
        lines.append(f"to execute the other runs, {remedy}")
    return "\n".join(lines)


def _in_which_runs(names: Sequence[str], runs: int) -> str:
    if len(names) == runs:
        return ""
    return f" (in the run {names[0]})" if len(names) == 1 else f" (in runs such as {names[0]})"


def compute_run_id(experiment: Experiment, rounds: int) -> str:
    """Return the hash of everything that determines the result of a run with this number of rounds."""
    return short_id(experiment.identity, rounds)


def short_id(identity: str, rounds: int) -> str:
    """Return a run's id, given the hash of all of its settings other than the number of rounds."""
    return hashlib.sha256(f"{identity} {rounds}".encode()).hexdigest()[:10]


def _name_points(all_points: Sequence[Point], short_keys: Mapping[str, str]) -> list[str]:
    """Name every point, such as "lr=0.1, seed=2", with labels that distinguish its values from those of the others."""
    labels = {}
    for key in {key for point in all_points for key in point}:
        values = [point[key] for point in all_points if key in point]
        for value, label in zip(values, format_distinctly(values), strict=True):
            labels[key, as_hashable(value)] = f"{short_keys.get(key, key)}={label}"
    return [", ".join(labels[key, as_hashable(value)] for key, value in point.items()) for point in all_points]


def _folder_prefix(name: str) -> str:
    """Return the prefix of a run's folder name, with only characters that every shell and file system accepts."""
    plain = re.sub(r"[^\w.=,+-]+", "_", name.replace(", ", ","), flags=re.ASCII)[:MAX_NAME_LENGTH]
    return f"{plain}-" if plain else ""
