"""Runs a stress test: aggregation rules against a fixed suite of attacks, as a study.

A *case* is a pair (rule, attack). `run_stress` plans the cases (`cases.py`), executes them with every seed
(`runs.py`), and scores them (`scoring.py`). A Flower *app* chooses its own cohorts, so it first runs
without an attack, which reveals them.
"""

import json
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.custom.object_names import plain_settings, replace_objects_by_names
from fedgen.custom.objects import HeldObject
from fedgen.errors import SettingError
from fedgen.files.local_path import local_path
from fedgen.files.shared.outages import read_bytes, unavailable_as_setting_error
from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_test.criteria import ATTACK_FREE, NO_ATTACK
from fedgen.server.compare.stress_test.paper import write_for_paper
from fedgen.server.compare.stress_test.result import UNDEFENDED, StressResult
from fedgen.server.pools.local.fork_server import keep_fork_server
from fedgen.server.screen.study_view import StudyView
from fedgen.server.screen.warning_log import log_warning
from fedgen.server.store import file_names
from fedgen.server.study.execution.concurrency import AtOnce
from fedgen.server.study.planning.colliding_objects import tell_apart
from fedgen.server.study.planning.inputs import as_plain_list, read_tables
from fedgen.server.study.planning.points import check_point_count
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.server.study.progress import study_view
from fedgen.server.study.reuse.matching import StoredRuns
from fedgen.server.study.runner import StudyOptions
from fedgen.server.study.stress_test.attacks import split_attacks
from fedgen.server.study.stress_test.cases import plan_cases
from fedgen.server.study.stress_test.conditions import describe_conditions
from fedgen.server.study.stress_test.flower_app import CohortSchedule
from fedgen.server.study.stress_test.metric import direction_warnings, split_direction
from fedgen.server.study.stress_test.runs import CaseRunner
from fedgen.server.study.stress_test.scoring import build_result
from fedgen.server.study.stress_test.suite import (
    NO_RULE,
    OLDEST_VERSION,
    QUICK_ROUNDS,
    VERSION,
    Case,
    Split,
    StressRequest,
)
from fedgen.server.study.stress_test.warm_start import read_tables_of_finished_run
from fedgen.settings.experiment import Experiment, with_own_data_dir
from fedgen.settings.parsing import experiment_of, with_overrides


@unavailable_as_setting_error()
def stress(
    experiment: Experiment | str | PathLike[str],
    *,
    rules: Sequence[object] = (),
    attacks: Sequence[object] = (),
    seeds: int | Sequence[int] | None = None,
    split: Split = "test",
    quick: bool = False,
    overrides: Mapping[str, object] | None = None,
    out: str | Path | None = None,
    runs_at_once: AtOnce = "auto",
    rerun_changed: bool = False,
    accept_code: bool = False,
    metric: str = "",
    progress: bool = True,
) -> StressResult:
    """Test aggregation rules against a fixed suite of attacks and backdoors, and write its page, table and figure.

    Args:
        experiment: An `Experiment`, the path of a TOML file, or a finished run whose model and partition are the start.
        rules: The rules to compare. Each is a name, with wrappers as "nnm+median"; a class or function; a table such
            as {"name": "flag", "iterations": 1}; or a table of dotted settings with a "label". Default: the
            experiment's rule and wrappers.
        attacks: The attacks to run: names of the suite's attacks, "suite" for all that apply (the default), and custom
            ones as "module:attack", a class or a function. A table gives parameters, also to a built-in attack.
            "none" alone runs no attack.
        seeds: The number of seeds, counted from 0, or a list of seeds. Default: the experiment's seed.
        split: The samples on which the runs are scored. Both splits use the same runs.
        quick: Run about half of the suite, for at most 60 rounds.
        overrides: Values that replace those of the experiment, by dotted key.
        out: The folder of the test. Runs that it already holds are reused. Default: runs/NAME-stress.
        runs_at_once: The number of concurrent runs; "auto" for one per CPU core, and at most four per GPU.
        rerun_changed: Repeat the existing runs whose settings, data, input files or code have changed, and keep the
            others. The superseded runs move to a subfolder. Without it, changed runs are refused.
        accept_code: Keep existing runs although the user's code, or variables that it reads, have changed. The runs
            record this, so it is needed only once for each edit.
        metric: The metric that is scored, optionally with its better direction as "NAME:min" or "NAME:max". Default:
            the accuracy, or else the leading metric.
        progress: Show the progress on stderr, or in the notebook. Warnings are shown in any case.

    Returns:
        The scores and conclusions.

    Raises:
        SettingError: An argument is invalid, or the folder holds runs with other settings, code or data.
        StudyStopped: Ctrl-C or SIGTERM stopped the test. The same call continues it.
    """
    request = StressRequest(
        rules=_as_list(rules),
        attacks=_as_list(attacks),
        seeds=seeds,
        split=split,
        quick=quick,
        overrides=overrides or {},
        out=out,
        metric=metric,
    )
    with study_view(progress) as view:
        result = run_stress(experiment, request, runs_at_once, accept_code, view, rerun_changed)
        view.end(f"{result.state}, see {result.page}")
    return result


def _as_list(given: object) -> list[Any]:
    return values if isinstance(values := as_plain_list(given), list) else [given]


def run_stress(
    given: Experiment | str | PathLike[str],
    request: StressRequest,
    runs_at_once: AtOnce,
    accept_code: bool,
    view: StudyView,
    rerun_changed: bool = False,
) -> StressResult:
    """Run the missing runs of a stress test, and write its results. Raises the same errors as `stress`."""
    keep_fork_server()  # it must start before a custom model uses a GPU, after which this process cannot fork

    # 1. Read the experiment, and apply the request to it.
    held: list[HeldObject] = []  # keeps the user's objects alive while settings refer to them by name
    named = replace_objects_by_names((request.rules, request.attacks, request.overrides), held)
    rules, attacks, overrides = tell_apart(named, held)
    request = replace(request, rules=rules, attacks=attacks, overrides=overrides)
    tables, source, search_path = _read_experiment(given)
    registry.search_in(search_path)
    if "sweep" in tables:
        raise SettingError(f"{source} has a table [sweep], but a stress test needs one experiment; remove the table")
    experiment = _apply_request(tables, source, request)
    seeds = _list_seeds(request, experiment, source)
    default_name = f"{experiment.experiment.name}-stress{'-quick' if request.quick else ''}"
    folder = local_path(request.out or Path("runs") / default_name)
    options = StudyOptions(
        runs_at_once,
        search_path,
        accept_code,
        rerun_changed=rerun_changed,
        names_runs_by_label=True,
        keeps_parameters=False,
    )
    runner = CaseRunner(tables, source, seeds, folder, options, view)

    # 2. Plan the cases.
    schedule = None
    if _is_flower_app(experiment):
        split_attacks(request.attacks)  # refuses an unknown name before the first run
        schedule = CohortSchedule.of(runner.run_attack_free_app(), experiment)
    keeps_zero_f = _keeps_zero_f(folder, experiment)
    version = _suite_version(folder)
    plan = plan_cases(experiment, request.rules, request.attacks, request.quick, schedule, keeps_zero_f, version)

    # 3. Execute and score them.
    study, runs = runner.run(plan.settings, hides_test_metrics=request.split == "validation")
    result = build_result(study, runs, plan, request, describe_conditions(experiment, plan, request, seeds))
    for warning in direction_warnings(result.metric, runs[NO_RULE, ATTACK_FREE][0], request):
        log_warning(warning)  # the study has logged those of its runs
    result.write()
    write_for_paper(result, _runs_by_cell(runs))
    return result


def _read_experiment(given: Experiment | str | PathLike[str]) -> tuple[Table, str, list[str]]:
    """Return the tables of an experiment or a run's folder, its name for messages, and its module search path."""
    if not isinstance(given, Experiment) and Path(given, file_names.RESOLVED).is_file():
        return read_tables_of_finished_run(Path(given))
    return read_tables(with_own_data_dir(given))


def _keeps_zero_f(folder: Path, experiment: Experiment) -> bool:
    """Return whether an unset f means 0, as it did if an earlier version began this test. Its runs are then reused."""
    with_stored_defaults = StoredRuns(folder).experiment_as_stored(experiment, swept={})
    return not with_stored_defaults.aggregation.has_default_f  # such a test gets an explicit f = 0


def _suite_version(folder: Path) -> int:
    """Return the version of the suite with which a test in this folder has finished, or else the current one."""
    try:
        stored = int(json.loads(read_bytes(folder / file_names.STRESS))["version"])
    except OSError, ValueError, LookupError, TypeError:  # a damaged result is written again
        return VERSION
    return min(max(stored, OLDEST_VERSION), VERSION)


def _is_flower_app(experiment: Experiment) -> bool:
    """Return whether the method chooses its own cohorts and rounds, as a Flower app does."""
    return bool(registry.declared_class("method", experiment.training.method.name).traits.own_server)


def _apply_request(tables: Table, source: str, request: StressRequest) -> Experiment:
    """Write the overrides, and the rounds of a quick test, into `tables`. Return their experiment."""
    with_overrides(tables, source, request.overrides)  # in place
    experiment = experiment_of(deepcopy(tables), source)
    _check_request(experiment, request)
    if _is_flower_app(experiment):
        return experiment
    if request.quick and experiment.federation.rounds > QUICK_ROUNDS:
        with_overrides(tables, source, {"federation.rounds": QUICK_ROUNDS})
        experiment = experiment_of(deepcopy(tables), source)
    if experiment.byzantine.start >= experiment.federation.rounds:
        raise SettingError(f"byzantine.start leaves no round of {experiment.federation.rounds} to attack; lower it")
    return experiment


def _list_seeds(request: StressRequest, experiment: Experiment, source: str) -> list[int]:
    """Return the distinct seeds of the test, which are validated like those of a sweep."""
    sweep = parse_sweep({"seeds": plain_settings(as_plain_list(request.seeds))}, source)
    check_point_count(sweep, source)
    seeds = sweep.seeds or [experiment.experiment.seed]
    if isinstance(seeds, int):
        return list(range(seeds))
    return list(dict.fromkeys(seeds))


def _runs_by_cell(runs: Mapping[Case, Sequence[Run]]) -> dict[Case, Sequence[Run]]:
    """Key the runs by the columns and rows of the result's table."""
    by_cell = {}
    for (rule, attack), case_runs in runs.items():
        column = UNDEFENDED if rule == NO_RULE else rule
        row = NO_ATTACK if attack == ATTACK_FREE else attack  # that baseline is the undefended mean without an attack
        by_cell[column, row] = case_runs
    return by_cell


def _check_request(experiment: Experiment, request: StressRequest) -> None:
    if request.split not in ("test", "validation"):
        raise SettingError(f'split: expected "test" or "validation", got {request.split!r}')
    metric, _ = split_direction(request.metric)
    is_custom_metric = any(":" in name and metric.endswith(name) for name in experiment.model.named_metrics)
    if ":" in metric and not is_custom_metric:
        raise SettingError(f"metric: expected NAME, NAME:min or NAME:max, got {request.metric!r}")
    if request.split == "validation" and not experiment.data.validation:
        raise SettingError("scoring on validation data needs a validation set; set data.validation = 0.1")
    if experiment.cross_silo or not experiment.federation.rounds:
        raise SettingError("a stress test needs simulated clients that train for at least one round")
