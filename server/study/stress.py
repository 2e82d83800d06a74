"""Runs a stress test: aggregation rules against a fixed suite of attacks, as a study."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic, WarningNote
from fedgen.custom.naming import by_name
from fedgen.custom.objects import Held
from fedgen.errors import FedgenError, SettingError
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.files.keys import get
from fedgen.files.local_path import local_path
from fedgen.server.compare.caveats import caveats_of
from fedgen.server.compare.labels import LABEL
from fedgen.server.compare.run_warnings import OUTCOMES, describe_warnings
from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_criteria import (
    ATTACK_FREE,
    HONEST_ONLY,
    NO_ATTACK,
    TOLERATED_POINTS,
    TOLERATED_SKIPS,
    Score,
)
from fedgen.server.compare.stress_paper import success_metric, write_for_paper
from fedgen.server.compare.stress_result import UNDEFENDED, StressResult
from fedgen.server.compare.weaknesses import weaknesses_of
from fedgen.server.pools.fork_server import keep_fork_server
from fedgen.server.run.recorded import Recorded
from fedgen.server.screen.study_view import StudyView
from fedgen.server.store import file_names
from fedgen.server.study.concurrency import AtOnce
from fedgen.server.study.inputs import tables_from
from fedgen.server.study.live_warnings import IsExpected, without_expected
from fedgen.server.study.matching import StoredRuns
from fedgen.server.study.plan import id_of
from fedgen.server.study.runner import StudyOptions
from fedgen.server.study.stress_app import CohortSchedule, failure_of, note_about
from fedgen.server.study.stress_suite import (
    MEAN,
    QUICK_ROUNDS,
    UNATTACKED,
    VERSION,
    WHOLE_SUITE,
    Cases,
    cases_of,
    split_attacks,
)
from fedgen.server.study.study import Study
from fedgen.server.study.sweep import study_of
from fedgen.server.study.table import SEED, parse_sweep
from fedgen.server.study.views import study_view
from fedgen.server.words import format_count, human_metric, join_words, leading_metric
from fedgen.settings.experiment import Experiment, experiment_of, with_overrides

Split = Literal["test", "validation"]

Case = tuple[str, str]
"""The (rule, attack) of a run."""

HIGHER_IS_BETTER = "acc|auc|f1|precision|recall|dice|iou|bleu|rouge|r2"
"""Names of metrics that are better when higher, if they declare no direction. Others are taken to be errors."""

USER_CODE_ERROR = r"byzantine\.attack |[^:(]+:\d+: "
"""The start of an error of an attack function, or of any exception with a location in the user's code."""


def stress(
    experiment: Experiment | str | Path,
    *,
    rules: Sequence[object] = (),
    attacks: Sequence[object] = (),
    seeds: int | Sequence[int] | None = None,
    split: Split = "test",
    quick: bool = False,
    overrides: Mapping[str, object] | None = None,
    out: str | Path | None = None,
    runs_at_once: AtOnce = "auto",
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
        runs_at_once: The number of concurrent runs; "auto" for one per CPU core, or one per GPU if they train on GPUs.
        accept_code: Keep existing runs although the user's modules have changed.
        metric: The metric that is scored, optionally with its better direction as "NAME:min" or "NAME:max". Default:
            the accuracy, or else the leading metric.
        progress: Show the progress on stderr, or in the notebook. Warnings are shown in any case.

    Returns:
        The scores and conclusions.

    Raises:
        SettingError: An argument is invalid, or the folder holds runs with other settings, code or data.
        StudyStopped: Ctrl-C or SIGTERM stopped the test. The same call continues it.
    """
    request = StressRequest(_as_list(rules), _as_list(attacks), seeds, split, quick, overrides or {}, out, metric)
    with study_view(progress) as view:
        result = run_stress(experiment, request, runs_at_once, accept_code, view)
        view.end(f"{result.state}, see {result.page}")
    return result


def _as_list(given: object) -> list[Any]:
    return list(given) if isinstance(given, Sequence) and not isinstance(given, str) else [given]


@dataclass(frozen=True)
class StressRequest:
    """The arguments of `stress` that decide what is run and shown."""

    rules: Sequence[object]
    attacks: Sequence[object]
    seeds: int | Sequence[int] | None
    split: Split
    quick: bool
    overrides: Mapping[str, object]
    out: str | Path | None
    metric: str = ""


def run_stress(
    given: Experiment | str | Path,
    request: StressRequest,
    runs_at_once: AtOnce,
    accept_code: bool,
    view: StudyView,
) -> StressResult:
    """Run the missing runs of a stress test, and write its results. Raises the same errors as `stress`."""
    keep_fork_server()  # before the model is tried
    held: list[Held] = []
    rules, attacks, overrides = by_name((request.rules, request.attacks, request.overrides), held)
    request = replace(request, rules=rules, attacks=attacks, overrides=overrides)
    is_run = not isinstance(given, Experiment) and Path(given, file_names.RESOLVED).is_file()
    tables, source, search_path = _continuation_of(Path(str(given))) if is_run else tables_from(given)
    registry.search_in(search_path)
    if "sweep" in tables:
        raise SettingError(f"{source} has a table [sweep], but a stress test needs one experiment; remove the table")
    experiment = experiment_of(deepcopy(with_overrides(tables, source, request.overrides)), source)
    _check(experiment, request)
    has_own_rounds = registry.declared_class("method", experiment.training.method.name).traits.own_server
    if request.quick and experiment.federation.rounds > QUICK_ROUNDS and not has_own_rounds:
        experiment = experiment_of(
            deepcopy(with_overrides(tables, source, {"federation.rounds": QUICK_ROUNDS})), source
        )
    if experiment.byzantine.start >= experiment.federation.rounds and not has_own_rounds:
        raise SettingError(f"byzantine.start leaves no round of {experiment.federation.rounds} to attack; lower it")
    wanted = list(request.seeds) if isinstance(request.seeds, Sequence) else request.seeds
    checked = parse_sweep({"seeds": wanted}, source).seeds or [experiment.experiment.seed]
    seeds = list(range(checked) if isinstance(checked, int) else dict.fromkeys(checked))
    default_name = f"{experiment.experiment.name}-stress{'-quick' if request.quick else ''}"
    out = local_path(request.out or Path("runs") / default_name)

    def run_cases(
        cases: Mapping[Case, Table], hides_test: bool, is_expected: IsExpected
    ) -> tuple[Study, dict[Case, list[Run]]]:
        stored = StoredRuns(out)
        ids = {case: [_id(tables, source, case, cases[case], seed, stored) for seed in seeds] for case in cases}
        points = [{"label": _label(*case), **settings} for case, settings in cases.items()]
        swept = {**tables, "sweep": {"list": points, "seeds": seeds}}
        options = StudyOptions(
            runs_at_once, search_path, accept_code, by_label=True, hides_test=hides_test, is_expected=is_expected
        )
        study = study_of(swept, source, out, options, view)
        return study, _runs_of(study, ids)

    schedule = None
    if has_own_rounds:
        split_attacks(request.attacks)  # refuses an unknown name before the first run
        attack_free = {("", ATTACK_FREE): MEAN | {"byzantine.attack": "none", "byzantine.clients": 0}}
        _, first = run_cases(attack_free, True, lambda config, warning: True)  # the whole test shows its warnings
        if broken := [run for run in first["", ATTACK_FREE] if not run.is_usable]:
            raise FedgenError(f"the app does not run without an attack: {broken[0].message}")
        schedule = CohortSchedule.of(first["", ATTACK_FREE], experiment)
    cases = cases_of(experiment, request.rules, request.attacks, request.quick, schedule)
    study, runs = run_cases(cases.settings, request.split == "validation", _is_provoked)
    result = _result(study, runs, cases, request, _conditions(experiment, cases, request, seeds))
    result.write()
    write_for_paper(result, _runs_by_column(runs))
    return result


def _runs_by_column(runs: Mapping[Case, Sequence[Run]]) -> dict[Case, Sequence[Run]]:
    """Key the runs by the columns and rows of the result's table."""
    return {
        (rule or UNDEFENDED, NO_ATTACK if attack == ATTACK_FREE else attack): of_case
        for (rule, attack), of_case in runs.items()
    }


def _label(rule: str, attack: str) -> str:
    return attack if attack in (ATTACK_FREE, HONEST_ONLY) else f"{rule or UNDEFENDED}, {attack}"


def _continuation_of(folder: Path) -> tuple[Table, str, list[str]]:
    """Return, like `tables_from`, a run's experiment with its final model as the start and its partition."""
    if not (folder / file_names.MODEL).is_file():
        raise SettingError(f"{folder} has no {file_names.MODEL}; let the run end first: fedgen resume {folder}")
    recorded = Recorded.read(folder)
    registry.search_in(recorded.search_path)
    experiment = recorded.experiment({})
    changes: dict[str, object] = {"model.weights": str(folder.resolve() / file_names.MODEL), "model.init": "module"}
    changes["data.split_seed"] = experiment.split_seed  # another would validate on the run's training samples
    changes["training.wrappers"] = [_without_new_head(wrapper.model_dump()) for wrapper in experiment.training.wrappers]
    if "by" not in experiment.data.partition.params and (shards := folder.resolve() / file_names.SHARDS).exists():
        changes["data.partition"] = {"name": "file", "path": str(shards)}  # so that other seeds keep it
    changes["aggregation.legacy_arguments"] = False  # these are new runs
    changes["aggregation.legacy_pooling"] = False
    return with_overrides(tables_from(experiment)[0], str(folder), changes), str(folder), list(recorded.search_path)


def _without_new_head(wrapper: Table) -> Table:
    """Keep GGEUR from replacing the run's model by a closed-form head."""
    if wrapper["name"] != "ggeur":
        return wrapper
    of_head = ("penalty", "balanced", "sharpness", "shrinkage")
    return {key: value for key, value in wrapper.items() if key not in of_head} | {"start": "none"}


def _check(experiment: Experiment, request: StressRequest) -> None:
    if request.split not in ("test", "validation"):
        raise SettingError(f'split: expected "test" or "validation", got {request.split!r}')
    if request.metric.partition(":")[2] not in ("", "min", "max"):
        raise SettingError(f"metric: expected NAME, NAME:min or NAME:max, got {request.metric!r}")
    if request.split == "validation" and not experiment.data.validation:
        raise SettingError("scoring on validation data needs a validation set; set data.validation = 0.1")
    if experiment.cross_silo or not experiment.federation.rounds:
        raise SettingError("a stress test needs simulated clients that train for at least one round")


def _id(tables: Table, source: str, case: Case, settings: Table, seed: int, stored: StoredRuns) -> str:
    """Return the id of a case's run with one seed."""
    where = f"{source}, rule {case[0]}" if case[0] else source
    experiment = experiment_of(deepcopy(tables), where, deepcopy({**settings, SEED: seed}))
    return id_of(stored.with_defaults(experiment, settings), experiment.federation.rounds)


def _conditions(experiment: Experiment, cases: Cases, request: StressRequest, seeds: Sequence[int]) -> str:
    """Describe the attackers, rounds and seeds of a test in a few sentences."""
    named, clients = cases.threat.clients, experiment.data.clients
    attackers = f"{len(set(named)) if isinstance(named, list) else named} of {clients} clients attack"
    cohort, rounds = experiment.cohort_size, experiment.federation.rounds
    if cases.schedule is not None:
        cohort, rounds = cases.schedule.cohort, cases.schedule.rounds
    if cohort < clients:
        about = "about " if cases.threat.per_cohort is None else ""
        attackers += f", {about}{cases.threat.per_round} in a cohort of {cohort}"
    # In gossip, the number of Byzantine neighbours depends on the graph, so the test does not choose f.
    unset = [
        rule
        for (rule, attack), settings in cases.settings.items()
        if attack == NO_ATTACK and rule not in ("", "auto", "mean") and not settings["aggregation.f"]
    ]
    hint = ""
    if unset and experiment.merges_models:
        hint = f" f = 0 for {join_words(unset)}; set aggregation.f to the number of Byzantine neighbours."
    if cases.schedule is not None:
        clean = {rule: settings for (rule, attack), settings in cases.settings.items() if attack == NO_ATTACK}
        bounds = [f"f = {f} for {rule}" for rule, settings in clean.items() if (f := settings["aggregation.f"])]
        hint = f" The mean stands for the app's own strategy{'; ' if bounds else ''}{', '.join(bounds)}."
    split = f"{request.split} data" if cases.schedule is None else "the app's data"
    return (
        f"Suite {VERSION}{' (quick)' if request.quick else ''}: {attackers}. Scores on {split} after "
        f"{format_count(rounds, 'round')}, with seed{'s' if len(seeds) > 1 else ''} "
        f"{join_words(map(str, seeds))}.{hint}"
    )


def _is_provoked(config: Mapping[str, object], warning: WarningNote) -> bool:
    """Return whether a warning is about what the test does on purpose, or about the harm that its table shows."""
    if get(config, "byzantine.clients"):
        is_attacked = get(config, LABEL) != HONEST_ONLY
        return warning.topic == Topic.UNDEFENDED or (is_attacked and warning.topic in OUTCOMES)
    return _is_about_trigger(config, warning)


def _is_about_trigger(config: Mapping[str, object], warning: WarningNote) -> bool:
    """Return whether it says that an attack has no effect in a baseline, which has it only to measure its trigger."""
    return not get(config, "byzantine.clients") and any(key.startswith("byzantine.") for key in warning.settings)


def _runs_of(study: Study, ids: Mapping[Case, Sequence[str]]) -> dict[Case, list[Run]]:
    """Return the runs of each case, given their ids."""
    named = {folder.name: run for run in study.planned for folder in (run.folder, *run.repeats)}
    by_id = {name.rpartition("-")[2]: run for name, run in named.items()}
    by_id |= {id: named[name] for id, name in study.index.longer.items() if name in named}
    return {case: [without_expected(by_id[id], _is_about_trigger) for id in of_seeds] for case, of_seeds in ids.items()}


def _result(
    study: Study, runs: Mapping[Case, Sequence[Run]], cases: Cases, request: StressRequest, conditions: str
) -> StressResult:
    """Collect the scores of a finished study, given the runs of each case."""
    clean = runs["", ATTACK_FREE][0]
    of_task = [name for name in clean.metrics if not re.search("backdoor|label_flip|poison|attack", name)]
    leading = leading_metric(of_task, clean.leading)
    metric = str(MetricName.of(leading or "loss").on(request.split))
    if request.split == "validation" and MetricName.of(metric).of_clients and metric not in clean.metrics:
        metric = str(MetricName.of(metric).over("mean"))  # under differential privacy, only the global model has it
    asked, _, better = request.metric.partition(":")
    metric = asked or (leading if leading and metric not in clean.metrics and request.split == "test" else metric)
    if (asked or not leading) and clean.is_usable and metric not in clean.metrics:
        raise SettingError(f"the runs have no metric {metric!r} to score; they have {list(clean.metrics)}")
    lower = clean.directions.get(metric, not re.search(HIGHER_IS_BETTER, metric, re.IGNORECASE))
    scores: dict[str, dict[str, Score]] = {}
    for (rule, attack), of_case in runs.items():
        score = _score(of_case, metric, request.split, study.folder)
        if unattacked := runs.get((UNATTACKED, attack)):
            score = replace(score, clean_rates=_score(unattacked, metric, request.split, study.folder).backdoor_rates)
        scores.setdefault(rule, {})[attack] = score
    scores.pop(UNATTACKED, None)
    undefended = scores.pop("")
    baselines = {name: undefended.pop(name) for name in (ATTACK_FREE, HONEST_ONLY)}
    # A run of the undefended mean may fail under an attack; that does not fail the test.
    needed = [run for (rule, attack), of_case in runs.items() if rule or attack in baselines for run in of_case]
    if MetricName.of(success_metric([clean], request.split)).statistic == "client":
        conditions += " Success rates are those of the honest clients' own models."
    coverage = ""
    if cases.schedule is not None:
        fullest = sorted(runs, key=lambda case: (not case[0], case[1] == NO_ATTACK))  # with a rule and an attack first
        coverage = note_about("coverage", [runs[case][0] for case in fullest])
        conditions += f" The {source}." if (source := note_about(metric, [clean])) else ""
    return StressResult(
        folder=study.folder,
        name=study.index.name,
        version=VERSION,
        metric=metric,
        lower_is_better=better == "min" if better else lower,
        conditions=conditions,
        baselines=baselines,
        scores=scores,
        skipped=cases.skipped,
        partial=request.quick or (bool(request.attacks) and WHOLE_SUITE not in request.attacks),
        state="completed" if all(run.is_usable for run in needed) else "failed",
        inconclusive=_why_inconclusive(runs["", HONEST_ONLY], metric),
        undefended=undefended,
        coverage=coverage,
        weaknesses=tuple(dict.fromkeys(clause for of_case in runs.values() for clause in weaknesses_of(of_case))),
        warnings=describe_warnings([without_expected(run, _is_provoked) for run in study.asked]),
        auto_rules={
            rule: run.auto_rule
            for (rule, _), of_case in runs.items()
            for run in of_case
            if rule in scores and run.auto_rule
        },
    )


def _why_inconclusive(honest: Sequence[Run], metric: str) -> str:
    """Return why the honest-only baseline cannot show the harm of an attack, or "" if it can."""
    if not all(run.is_usable and metric in run.metrics for run in honest):
        return ""
    if obstacle := _obstacle(honest):
        return f"in the honest-only baseline, {obstacle}"
    majority, value = honest[0].baseline, fmean(run.metrics[metric] for run in honest)
    if majority is None or MetricName.of(metric).measure != "accuracy":
        if not all(run.warnings_on(Topic.NOT_LEARNED) or run.warnings_on(Topic.DIVERGED) for run in honest):
            return ""
        return "the honest-only baseline has learned nothing; first find settings that learn without an attack"
    if value > majority + TOLERATED_POINTS:
        return ""
    return (
        f"the honest-only baseline has learned too little for an attack to show ({human_metric(metric, value)}, "
        f"majority class {human_metric(metric, majority)}); first find settings that learn without an attack, or set "
        'model.metrics = ["balanced_accuracy"] if the classes are imbalanced'
    )


def _score(runs: Sequence[Run], metric: str, split: Split, folder: Path) -> Score:
    """Collect the score of one case from its runs, one per seed."""
    problems = [
        f"the {in_words(metric)} is not finite"
        if run.is_usable
        else " ".join(run.message.split()) or f"a run {run.state}"
        for run in runs
        if not run.is_usable or metric not in run.metrics
    ]
    success = success_metric(runs, split)
    obstructed = [run for run in runs if _obstacle([run])]
    return Score(
        values=tuple(run.metrics[metric] for run in runs if run.is_usable and metric in run.metrics),
        backdoor_rates=tuple(run.metrics[success] for run in runs if run.is_usable and success in run.metrics),
        folders=tuple(run.folder.relative_to(folder).as_posix() for run in runs),
        problem=problems[0].rstrip(".") if problems else "",
        outnumbered=any(run.outnumbered for run in runs),
        obstacle=_obstacle(runs),
        diverged=bool(obstructed) and all(run.mostly_rejected for run in obstructed),
        limited=any(run.warnings_on(Topic.LIMITED) for run in runs),
        is_flip="label_flip_" in success,
        caveats=caveats_of([without_expected(run, _is_provoked) for run in runs], [metric]),
    )


def _obstacle(runs: Sequence[Run]) -> str:
    """Return why the runs of one case are no evidence about their rule, or "" if they are."""
    for run in runs:
        if not run.is_usable and run.state != "failed":
            return " ".join(run.message.split()).rstrip(".") or f"a run was {run.state}"
        if reason := failure_of(run, "refused") or _error_of_attack(run):
            return reason
        for warning, clause in zip(run.warnings_on(Topic.NO_EFFECT), run.unused, strict=True):
            if {"aggregation.rule", "byzantine.attack"}.intersection(warning.settings):
                return clause
        if sum(run.skipped) > TOLERATED_SKIPS * len(run.skipped):
            return f"{sum(run.skipped)} of {format_count(len(run.skipped), 'round')} were skipped for too few updates"
    return ""


def _error_of_attack(run: Run) -> str:
    """Return the error that ended a run with a custom attack, if it may be a fault of that attack; otherwise ""."""
    reason = failure_of(run, "failed") if ":" in str(get(run.config, "byzantine.attack.name")) else ""
    return reason if re.match(USER_CODE_ERROR, reason) else ""
