"""Runs a study: keeps finished runs and executes the missing ones, several at a time.

A *sweep* says which settings vary, and a *study* is the folder with the resulting runs. The public function `sweep`
writes its arguments into the table [sweep] of the experiment. `run_sweep` does the work, also for the command line and
for stress tests. `tables` is the experiment as nested dictionaries, and `source` names its file in messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import Any, NamedTuple, Never

from fedgen import registry
from fedgen.basics.notes import WarningNote
from fedgen.custom.naming import replace_objects_by_names
from fedgen.custom.objects import HeldObject
from fedgen.errors import SettingError
from fedgen.files.local_path import local_path
from fedgen.machine.ray_task import passing_on_task_resources
from fedgen.server.pools.fork_server import keep_fork_server
from fedgen.server.pools.pool import Interrupt
from fedgen.server.run import guard as signals
from fedgen.server.screen.study_view import StudyView
from fedgen.server.screen.warning_log import print_notes
from fedgen.server.store import run_folder
from fedgen.server.store.stored_run import Index
from fedgen.server.study.concurrency import AtOnce
from fedgen.server.study.earlier_runs import legacy_notes
from fedgen.server.study.finish import add_measurements, warn_of_changed_files, write_results
from fedgen.server.study.index import build_index, check_index_unchanged, read_index_bytes
from fedgen.server.study.inputs import read_tables, replace_objects_in_value_lists, with_study_defaults
from fedgen.server.study.kept_defaults import kept_default_warnings
from fedgen.server.study.matching import StoredRuns
from fedgen.server.study.overrides import keys_named_in_sweep
from fedgen.server.study.parts import select_part
from fedgen.server.study.plan import PlannedRun, plan_runs
from fedgen.server.study.runner import StudyOptions, StudyRunner
from fedgen.server.study.study import Study, StudyStopped
from fedgen.server.study.table import Sweep, parse_sweep
from fedgen.server.study.unchanged import check_unchanged
from fedgen.server.study.views import study_view
from fedgen.settings.experiment import Experiment, Keys
from fedgen.settings.old_keys import OldKeys, old_keys

UNUSED_SELECT_ROUNDS = WarningNote(
    "sweep.select.rounds is unused with --part: no job sees all candidates, so none is continued; run the study "
    "without --part, or raise federation.rounds instead"
)

FROM_FILE: Any = ...
"""The default of an argument that replaces a key of [sweep]. It is not None, which removes the key."""


def sweep(
    experiment: Experiment | str | Path,
    *,
    out: str | Path | None = None,
    runs_at_once: AtOnce = "auto",
    accept_code: bool = False,
    progress: bool = True,
    grid: Keys = FROM_FILE,
    seeds: int | Sequence[int] | None = FROM_FILE,
    zip: Keys | Sequence[Keys] = FROM_FILE,
    list: Keys | Sequence[Keys] = FROM_FILE,
    random: Keys | None = FROM_FILE,
    when: Keys | Sequence[Keys] = FROM_FILE,
    skip: Keys | Sequence[Keys] = FROM_FILE,
    select: Keys | None = FROM_FILE,
    labels: Keys = FROM_FILE,
    metrics: Sequence[str] = FROM_FILE,
    against: Sequence[str] = FROM_FILE,
    target: float | None = FROM_FILE,
    rows: str | None = FROM_FILE,
    columns: str | None = FROM_FILE,
    **unknown: Never,
) -> Study:
    """Run a hyperparameter sweep over an experiment. A run that fails does not stop the others.

    The arguments from `grid` on are the keys of [sweep], and replace those of the file.

    Args:
        experiment: An `Experiment`, or the path of a TOML file, which may have a table [sweep].
        out: The folder of the study. Runs that it already holds are kept. Default: runs/NAME.
        runs_at_once: The number of concurrent runs; "auto" for one per CPU core, or one per GPU if they train on GPUs,
            also on a cluster as far as its memory allows.
        accept_code: Keep existing runs although the user's modules, or variables that they read, have changed.
        progress: Show the progress on stderr, or in the notebook. Warnings are shown in any case.
        grid: Lists of values by dotted key, such as {"training.optimizer.lr": [0.01, 0.1]}; all combinations are run.
        seeds: The number of seeds, counted from 0, or a list of seeds.
        zip: Lists of equal length by dotted key, whose values are paired by position.
        list: Explicit combinations of settings.
        random: A random search: its "count", and a range or a list by dotted key.
        when: Conditional settings: the runs that match "case" also get "set".
        skip: Combinations that are not run.
        select: Selects the settings "over" by the validation metric "on".
        labels: Display names of settings and values.
        metrics: The metrics of the tables and plots.
        against: The costs against which the metrics are drawn.
        target: A value of the first metric; the table has the costs of reaching it.
        rows: The setting for the rows of heat maps.
        columns: The setting for their columns.
        **unknown: Refused, with the name that is most similar.

    Returns:
        The study.

    Raises:
        SettingError: A combination is invalid, or the folder holds runs with other settings, code or data. Nothing has
            run in that case.
        StudyStopped: Ctrl-C or SIGTERM stopped the study. It is a `KeyboardInterrupt`.
    """
    arguments: dict[str, object] = {
        "seeds": seeds,
        "grid": grid,
        "zip": zip,
        "list": list,
        "random": random,
        "when": when,
        "skip": skip,
        "select": select,
        "labels": labels,
        "metrics": metrics,
        "against": against,
        "target": target,
        "rows": rows,
        "columns": columns,
        **unknown,  # `parse_sweep` refuses these, like the misspelt keys of a file
    }
    with study_view(progress) as view:
        tables, source, search_path = read_tables(experiment)
        # `_held` keeps the user's objects alive while settings refer to them by name.
        sweep_keys, _held = _convert_arguments(arguments)
        if sweep_keys:
            tables["sweep"] = {**tables.get("sweep", {}), **sweep_keys}
        options = StudyOptions(runs_at_once, search_path, accept_code)
        study = run_sweep(tables, source, out, options, view)
        view.end(f"{study.state}, see {study.page}")
    return study


def _convert_arguments(arguments: Mapping[str, object]) -> tuple[dict[str, object], list[HeldObject]]:
    """Return the keys of [sweep] that the caller has set, with names in place of Python objects, and those objects."""
    sweep_keys: dict[str, object] = {}
    held: list[HeldObject] = []
    for key, value in arguments.items():
        if value is FROM_FILE:
            continue
        if key in ("grid", "zip", "random"):  # these have a list of values for each setting
            sweep_keys[key] = replace_objects_in_value_lists(value, held)
        else:
            sweep_keys[key] = replace_objects_by_names(value, held)
    return sweep_keys, held


@passing_on_task_resources()  # in case the caller is itself a Ray task
def run_sweep(
    tables: Mapping[str, Any], source: str, out: str | Path | None, options: StudyOptions, view: StudyView | None = None
) -> Study:
    """Run the study of an experiment file's tables, like `sweep`."""
    view = view or study_view(progress=False)
    keep_fork_server()  # it must start before custom code uses a GPU, after which this process cannot fork
    registry.search_in(options.search_path)
    sweep_table = parse_sweep(tables.get("sweep", {}), source)
    _check_runs_at_once(options.runs_at_once)

    # 1. Plan the runs, and check that those which the folder already has can be kept.
    plan = _plan_part(tables, sweep_table, source, out, options)
    index, notes_on_unhashable_inputs = check_unchanged(plan.study_index, plan.runs, options.accept_code)
    folder = index.folder

    # 2. Show and store the warnings about the study as a whole.
    reuse_warnings = [*notes_on_unhashable_inputs, *legacy_notes(folder, plan.runs)]
    for warning in reuse_warnings:
        view.alert(WarningNote(warning))  # a script gets these as Python warnings, which it can turn into errors
    print_notes(plan.setting_warnings)  # these are only logged, like the warnings of a run
    index = replace(index, warnings=(*reuse_warnings, *plan.setting_warnings))

    # 3. Execute the missing runs, and write the comparison.
    interrupt = Interrupt()
    selection = None if options.is_divided else sweep_table.select  # no part sees all candidates
    writes_report_at_end = "report" not in tables.get("tracking", {})  # otherwise each run follows tracking.report
    runner = StudyRunner(index, plan.runs, options, view, interrupt, writes_report_at_end)
    folder.mkdir(parents=True, exist_ok=True)
    with run_folder.lock_folder(folder), signals.stop_on_signal(interrupt, view.note):
        check_index_unchanged(folder, plan.stored_index_bytes)
        runner.run_study(plan.name, selection)
        if not interrupt.requested:
            add_measurements(folder, sweep_table.metrics, view)
        warn_of_changed_files(folder, runner.project)
        writes_comparison = not options.hides_test_metrics  # the comparison would show them
        study = write_results(folder, has_refused_runs=bool(runner.refused), writes_comparison=writes_comparison)
        runner.log_warnings(study)
    if interrupt.requested:
        raise StudyStopped(study)
    return study


def _check_runs_at_once(value: object) -> None:
    is_count = isinstance(value, Real) and float(value) >= 1
    if not is_count and value != "auto":
        raise SettingError(f'runs_at_once: expected "auto" or a number from 1, got {value!r}')


class _PartPlan(NamedTuple):
    """What one command has to do: the whole study, or with `--part` its share of the runs.

    Attributes:
        name: The name of the study, which is that of its first experiment.
        runs: The runs of this command, including those that are done.
        study_index: The new contents of study.json, which also lists the runs of earlier commands.
        setting_warnings: Warnings about defaults kept from an earlier version, and about deprecated or unused keys.
        stored_index_bytes: The contents of study.json on which this plan is based.
    """

    name: str
    runs: list[PlannedRun]
    study_index: Index
    setting_warnings: Sequence[str]
    stored_index_bytes: bytes


def _plan_part(
    tables: Mapping[str, Any], sweep_table: Sweep, source: str, out: str | Path | None, options: StudyOptions
) -> _PartPlan:
    """Expand the sweep, match its runs with the stored ones, and select those of this part."""
    base = {name: dict(table) if isinstance(table, Mapping) else table for name, table in tables.items()}
    base.pop("sweep", None)
    planned = plan_runs(with_study_defaults(base), sweep_table, source)
    if options.names_runs_by_label:
        planned = [run.named_by_label() for run in planned]
    first_experiment = planned[0].experiment
    _check_selection_rounds(sweep_table, first_experiment)
    study_name = first_experiment.experiment.name
    folder = local_path(out) if out is not None else Path("runs") / study_name

    stored_index_bytes = read_index_bytes(folder)
    stored_runs = StoredRuns(folder)
    matched = stored_runs.match(planned)  # the same runs, with the names and defaults of those that are stored
    part_number, part_count = options.part
    runs_of_part, part_by_run = select_part(folder, matched, part_number, part_count)
    index = build_index(folder, runs_of_part, sweep_table)
    # The index also records the runs that only `earlier` commands have planned, and the `division` into parts.
    no_longer_planned = index.runs.keys() - {run.name for run in matched}
    index = replace(index, earlier=tuple(sorted(no_longer_planned)), division=part_by_run)

    warnings = [*kept_default_warnings(stored_runs, planned, matched), *_old_key_warnings(tables, first_experiment)]
    if options.is_divided and sweep_table.select and sweep_table.select.rounds:
        warnings.append(UNUSED_SELECT_ROUNDS)
    return _PartPlan(study_name, runs_of_part, index, warnings, stored_index_bytes)


def _old_key_warnings(tables: Mapping[str, Any], experiment: Experiment) -> Iterator[str]:
    """Warn of the deprecated keys in [sweep], except those of the experiment, of which its runs warn."""
    deprecated_in_sweep = old_keys(keys_named_in_sweep(tables.get("sweep", {})))
    only_in_sweep = tuple(key for key in deprecated_in_sweep if key not in experiment.old.keys)
    return OldKeys(only_in_sweep).notes()


def _check_selection_rounds(table: Sweep, experiment: Experiment) -> None:
    """Raise SettingError unless the selected runs are continued to more rounds than all candidates get."""
    first = experiment.federation.rounds
    final = table.select.rounds if table.select else None
    if final and final <= first:
        raise SettingError(
            f"sweep.select.rounds = {final}: expected more than federation.rounds = {first}, after which the runs are "
            "selected"
        )
