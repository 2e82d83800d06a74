"""Expands a sweep into its runs.

`tables` is the experiment as nested dictionaries, and `source` names its file in messages. A *point* is the {dotted
key: value} that the sweep sets for one run (`points.py`). Points that give equal experiments share one run.
"""

import hashlib
import re
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace

from fedgen.basics.json_types import Table
from fedgen.basics.sharing.masking import mask_settings
from fedgen.errors import MOST_SHOWN, SettingError
from fedgen.files.keys import get
from fedgen.server.compare.differences import as_hashable
from fedgen.server.compare.labels import format_distinctly, short_names
from fedgen.server.store.moved_project import Paths
from fedgen.server.store.stored_run import Role
from fedgen.server.study.planning.conditions import Point, Tables, check_conditions, check_labels
from fedgen.server.study.planning.points import (
    check_point_count,
    enumerate_combinations,
    enumerate_points,
    has_too_many_points,
)
from fedgen.server.study.planning.sweep_settings import Sweep, parse_sweep
from fedgen.server.study.planning.swept_names import with_default_names, with_own_parameters
from fedgen.server.study.planning.trials import Entry, assign_roles
from fedgen.settings.data_defaults import BY_FOLDER
from fedgen.settings.experiment import Experiment, written_by_user
from fedgen.settings.parsing import experiment_of, with_overrides
from fedgen.settings.predicates import may_scale_declared_targets
from fedgen.settings.sections import DataSection

MAX_NAME_LENGTH = 120


@dataclass(frozen=True)
class PlannedRun:
    """One run of a study. Its `id` is the hash of all settings that decide its result.

    Its folder's `name` ends in `id`, unless it continues an earlier run, whose name it then keeps.
    `other_labels` are the labels of the identical runs that were merged into it. `present_paths` has, by dotted key,
    the paths of the data that have moved since the study began (`reuse/moved_runs.py`). `roles` are those of
    `select.at` (`trials.py`). With `has_stored_data`, a stored run of the study has read the same files.
    """

    id: str
    name: str
    point: Point
    experiment: Experiment
    other_labels: tuple[str, ...] = ()
    present_paths: Mapping[str, Paths] = field(default_factory=dict)
    roles: tuple[Role, ...] = ()
    has_stored_data: bool = False

    @property
    def waits_for_selection(self) -> bool:
        """Whether the run is executed only if its candidate wins."""
        return bool(self.roles) and not any(role.is_trial for role in self.roles)

    def named_by_label(self) -> PlannedRun:
        """Return the same run with a short name of its label and seed."""
        section = self.experiment.experiment
        prefix = _folder_prefix(f"{section.label}, seed={section.seed}")
        return replace(self, name=prefix + self.id)


def plan_runs(
    tables: Mapping[str, object], sweep: Sweep, source: str, keeps_parameters: bool = True, merges_tables: bool = True
) -> list[PlannedRun]:
    """Validate and return the distinct runs of a sweep, seed by seed. `tables` must not include [sweep].

    Without `keeps_parameters`, even the name of the experiment's own component starts from its defaults. Without
    `merges_tables`, a table without a name is the default component.
    """
    common = _with_defaults(tables, source)
    runs: dict[str, PlannedRun] = {}
    combinations = list(enumerate_combinations(sweep, common))
    named_points = _name_points([point for _, point in combinations], sweep)
    errors = _PointErrors(source)
    entries = []
    valid = []
    for (combination, _), (name, point) in zip(combinations, named_points, strict=True):
        try:
            settings = with_own_parameters(point, tables, common) if keeps_parameters else point
            settings = settings if merges_tables else with_default_names(settings)
            valid.append((combination, name, point, settings, _build_experiment(tables, source, settings)))
        except SettingError as error:
            errors.add(name, error)
    needs_ranges = _would_scale_differently([experiment for *_, experiment in valid])
    for combination, name, point, settings, experiment in valid:
        if needs_ranges and may_scale_declared_targets(experiment.model_dump()):
            experiment = _build_experiment(tables, source, {"data.measure_targets": False, **settings})
        run_id = compute_run_id(experiment, experiment.federation.rounds)
        run = runs.setdefault(run_id, PlannedRun(run_id, _folder_prefix(name) + run_id, point, experiment))
        label = experiment.experiment.label
        other_label = None if label == run.experiment.experiment.label else label
        if other_label is not None and label not in run.other_labels:
            runs[run_id] = replace(run, other_labels=(*run.other_labels, label))
        entries.append(Entry(name, combination, run_id, other_label))
    errors.raise_if_any(len(named_points))
    check_conditions(sweep, common, (run.experiment for run in runs.values()), source)
    check_labels(sweep, common, (run.experiment for run in runs.values()), source)
    if not runs:
        raise _nothing_left(source)
    roles = assign_roles(entries, sweep, source)
    return [replace(run, roles=roles.get(run.id, ())) for run in runs.values()]


def _would_scale_differently(experiments: Sequence[Experiment]) -> bool:
    """Return whether plain runs would measure the targets that private runs scale by their declared range."""
    from fedgen.federation.data.scaling_constants import is_private

    return len({is_private(each) for each in experiments if may_scale_declared_targets(each.model_dump())}) > 1


def count_executed_runs(runs: Sequence[PlannedRun]) -> int:
    """Count the runs that a study executes, if the candidate of `select.at` with most runs wins in each group."""
    waiting = [run for run in runs if run.waits_for_selection]
    counts = Counter((role.group, role.candidate) for run in waiting for role in run.roles)
    winners = dict(sorted(counts, key=counts.__getitem__))  # the last candidate of a group stays
    chosen = [run for run in waiting if any(role.candidate == winners[role.group] for role in run.roles)]
    return len(runs) - len(waiting) + len(chosen)


def _build_experiment(tables: Tables, source: str, point: Point) -> Experiment:
    experiment = experiment_of(deepcopy(dict(tables)), source, deepcopy(dict(point)))  # it changes its arguments
    # The runs of a sweep over the clients must have one partition, also where their number is that of the folders.
    has_folders_as_clients = BY_FOLDER.items() <= experiment.data.partition.model_dump().items()
    if "data.clients" in point and has_folders_as_clients and not get(written_by_user(experiment), "data.partition"):
        return _build_experiment(tables, source, {**point, "data.partition": DataSection().partition.name})
    return experiment


def precheck_sweep(tables: Tables, source: str) -> None:
    """Report misspelt names in a sweep file at once, before the slow import of torch. Raises SettingError."""
    if "torch" in sys.modules:
        return
    base = {name: table for name, table in tables.items() if name != "sweep"}
    sweep = parse_sweep(tables.get("sweep", {}), source)
    # Deciding which runs the conditions leave needs torch. With conditions, only an error in `base` is thus certain.
    has_conditions = sweep.when or sweep.skip
    if has_conditions and _has_valid_names(base, source):
        return
    without_seeds = sweep.model_copy(update={"seeds": None})
    if has_too_many_points(without_seeds):  # whether it is refused depends on the study's folder
        return
    named_points = _name_points(list(enumerate_points(without_seeds, base)), without_seeds)
    errors = _PointErrors(source)
    for name, point in named_points:
        try:
            _check_names(base, source, point)
        except SettingError as error:
            errors.add(name, error)
    errors.raise_if_any(len(named_points))


def _check_names(tables: Table, source: str, point: Point) -> None:
    """Raise SettingError for unknown names, as `with_overrides` does until torch is imported."""
    with_overrides(deepcopy(tables), source, deepcopy(point))


def _has_valid_names(tables: Table, source: str) -> bool:
    try:
        _check_names(tables, source, point={})
    except SettingError:
        return False
    return True


class _PointErrors:
    """Collects the errors of all points, so that one message can list each error once."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._names_by_error: dict[str, list[str]] = {}
        self._invalid_count = 0

    def add(self, point_name: str, error: SettingError) -> None:
        self._invalid_count += 1
        lines = str(error).removeprefix(f"{self._source}: ").splitlines()
        for line in dict.fromkeys(lines):
            self._names_by_error.setdefault(line, []).append(point_name)

    def raise_if_any(self, point_count: int) -> None:
        if self._names_by_error:
            has_valid_runs = self._invalid_count < point_count
            raise SettingError(f"{self._source}: {_describe_errors(self._names_by_error, point_count, has_valid_runs)}")


def plan_first_run(tables: Tables, sweep: Sweep, source: str) -> tuple[str, Experiment]:
    """Return the name and the experiment of a sweep's first run, without checking the others."""
    check_point_count(sweep, source)
    common = _with_defaults(tables, source)
    point = next(enumerate_points(sweep, common), None)
    if point is None:
        raise _nothing_left(source)
    name, _ = _name_points([point], sweep)[0]
    return name, _build_experiment(tables, source, with_own_parameters(point, tables, common))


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


def _name_points(all_points: Sequence[Point], sweep: Sweep) -> list[tuple[str, Point]]:
    """Pair each point with a name, such as "lr=0.1, seed=2", that distinguishes its values from those of the others."""
    short_keys = short_names(sweep.varying_keys)
    labels = {}
    for key in {key for point in all_points for key in point}:
        values = [point[key] for point in all_points if key in point]
        for value, label in zip(values, format_distinctly(mask_settings(values, key)), strict=True):
            labels[key, as_hashable(value)] = f"{short_keys.get(key, key)}={label}"
    named_points = []
    for point in all_points:
        name = ", ".join(labels[key, as_hashable(value)] for key, value in point.items())
        named_points.append((name, point))
    return named_points


def _folder_prefix(name: str) -> str:
    """Return the prefix of a run's folder name, with only characters that every shell and file system accepts."""
    plain = re.sub(r"[^\w.=,+-]+", "_", name.replace(", ", ","), flags=re.ASCII)[:MAX_NAME_LENGTH]
    return f"{plain}-" if plain else ""
