"""Turns the runs of a stress test into scores, and describes the conditions under which these hold."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from fedgen.basics.notes import Topic
from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.files.keys import get
from fedgen.server.compare.caveats import caveats_of
from fedgen.server.compare.run_warnings import describe_warnings
from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_criteria import (
    ATTACK_FREE,
    HONEST_ONLY,
    NO_ATTACK,
    TOLERATED_POINTS,
    TOLERATED_SKIPS,
    Score,
)
from fedgen.server.compare.stress_paper import success_metric
from fedgen.server.compare.stress_result import StressResult
from fedgen.server.compare.weaknesses import weaknesses_of
from fedgen.server.study.live_warnings import without_expected
from fedgen.server.study.stress_app import failure_of, note_about
from fedgen.server.study.stress_runs import is_provoked
from fedgen.server.study.stress_suite import (
    NO_RULE,
    UNATTACKED,
    VERSION,
    WHOLE_SUITE,
    Case,
    Cases,
    Split,
    StressRequest,
)
from fedgen.server.study.study import Study
from fedgen.server.words import format_count, human_metric, join_words, leading_metric
from fedgen.settings.experiment import Experiment

HIGHER_IS_BETTER = "acc|auc|f1|precision|recall|dice|iou|bleu|rouge|r2"
"""Names of metrics that are better when higher, if they declare no direction. Others are taken to be errors."""


USER_CODE_ERROR = r"byzantine\.attack |[^:(]+:\d+: "
"""The start of an error of an attack function, or of any exception with a location in the user's code."""


def build_result(
    study: Study, runs: Mapping[Case, Sequence[Run]], cases: Cases, request: StressRequest, conditions: str
) -> StressResult:
    """Collect the scores of a finished study, given the runs of each case."""
    attack_free = runs[NO_RULE, ATTACK_FREE][0]
    metric = _choose_metric(attack_free, request)
    scores = _score_cases(runs, metric, request.split, study.folder)
    undefended = scores.pop(NO_RULE)
    baselines = {name: undefended.pop(name) for name in (ATTACK_FREE, HONEST_ONLY)}
    needed: list[Run] = []
    auto_rules: dict[str, str] = {}
    for (rule, attack), of_case in runs.items():
        if rule != NO_RULE or attack in baselines:  # the undefended mean may fail under an attack
            needed += of_case
        for run in of_case:
            if run.auto_rule and rule in scores:
                auto_rules[rule] = run.auto_rule
    if MetricName.of(success_metric([attack_free], request.split)).statistic == "client":
        conditions += " Success rates are those of the honest clients' own models."
    coverage = ""
    if cases.schedule is not None:
        coverage = _describe_coverage(runs)
        if origin_of_metric := note_about(metric, [attack_free]):
            conditions += f" The {origin_of_metric}."
    return StressResult(
        folder=study.folder,
        name=study.index.name,
        version=VERSION,
        metric=metric,
        lower_is_better=_lower_is_better(metric, attack_free, request),
        conditions=conditions,
        baselines=baselines,
        scores=scores,
        skipped=cases.skipped,
        partial=request.quick or (bool(request.attacks) and WHOLE_SUITE not in request.attacks),
        state="completed" if all(run.is_usable for run in needed) else "failed",
        inconclusive=_why_inconclusive(runs[NO_RULE, HONEST_ONLY], metric),
        undefended=undefended,
        coverage=coverage,
        weaknesses=tuple(dict.fromkeys(clause for of_case in runs.values() for clause in weaknesses_of(of_case))),
        warnings=describe_warnings([without_expected(run, is_provoked) for run in study.asked]),
        auto_rules=auto_rules,
    )


def describe_conditions(experiment: Experiment, cases: Cases, request: StressRequest, seeds: Sequence[int]) -> str:
    """Describe the attackers, rounds and seeds of a test in a few sentences."""
    if cases.schedule is None:
        cohort = experiment.cohort_size
        rounds = experiment.federation.rounds
        data = f"{request.split} data"
    else:
        cohort = cases.schedule.cohort
        rounds = cases.schedule.rounds
        data = "the app's data"
    suite = f"Suite {VERSION} (quick)" if request.quick else f"Suite {VERSION}"
    seed_noun = "seeds" if len(seeds) > 1 else "seed"
    sentences = [
        f"{suite}: {cases.threat.describe(experiment.data.clients, cohort)}.",
        f"Scores on {data} after {format_count(rounds, 'round')}, with {seed_noun} {join_words(map(str, seeds))}.",
        _describe_bounds(experiment, cases),
    ]
    return " ".join(filter(None, sentences))


def _describe_bounds(experiment: Experiment, cases: Cases) -> str:
    """State the rules' f for an app, in gossip, and where it is not the number of attackers in a round."""
    bounds = {}
    for (rule, attack), settings in cases.settings.items():
        if attack == NO_ATTACK:
            bounds[rule] = settings["aggregation.f"]
    if cases.schedule is not None:
        mean = "The mean stands for the app's own strategy"
        listed = ", ".join(f"f = {f} for {rule}" for rule, f in bounds.items() if f)
        return f"{mean}; {listed}." if listed else f"{mean}."
    rules_by_bound: dict[int, list[str]] = {}
    for rule, f in bounds.items():
        is_evident = not experiment.merges_models and (rule == "auto" or f in ("auto", cases.threat.per_round))
        if rule != "mean" and not is_evident:
            rules_by_bound.setdefault(f, []).append(rule)
    listed = "; ".join(f"f = {f} for {join_words(rules)}" for f, rules in rules_by_bound.items())
    return f"{listed}." if listed else ""


def _describe_coverage(runs: Mapping[Case, Sequence[Run]]) -> str:
    """Say which parts of an app's replies the test covers. A run with both a rule and an attack knows most."""
    cases = sorted(runs, key=lambda case: (case[0] == NO_RULE, case[1] == NO_ATTACK))
    return note_about("coverage", [runs[case][0] for case in cases])


def _choose_metric(attack_free: Run, request: StressRequest) -> str:
    """Return the requested metric, or else the leading one on the requested split. Raises SettingError."""
    known = attack_free.metrics
    requested = request.metric.partition(":")[0]
    of_task = [name for name in known if not re.search("backdoor|label_flip|poison|attack", name)]
    leading = leading_metric(of_task, attack_free.leading)
    if requested or not leading:
        metric = requested or str(MetricName("loss", request.split))
        if attack_free.is_usable and metric not in known:
            raise SettingError(f"the runs have no metric {metric!r} to score; they have {list(known)}")
        return metric
    on_split = MetricName.of(leading).on(request.split)
    if str(on_split) in known:
        return str(on_split)
    if request.split == "test":
        return leading
    # Under differential privacy, only the global model has validation metrics.
    return str(on_split.over("mean") if on_split.of_clients else on_split)


def _lower_is_better(metric: str, run: Run, request: StressRequest) -> bool:
    requested_direction = request.metric.partition(":")[2]
    if requested_direction:
        return requested_direction == "min"
    return run.directions.get(metric, not re.search(HIGHER_IS_BETTER, metric, re.IGNORECASE))


def _score_cases(
    runs: Mapping[Case, Sequence[Run]], metric: str, split: Split, folder: Path
) -> dict[str, dict[str, Score]]:
    """Return rule -> attack -> score. The runs of `UNATTACKED` become the `clean_rates` of their attack."""
    by_case = {case: _score(of_case, metric, split, folder) for case, of_case in runs.items()}
    scores: dict[str, dict[str, Score]] = {}
    for (rule, attack), score in by_case.items():
        if rule != UNATTACKED:
            unattacked = by_case.get((UNATTACKED, attack))
            clean_rates = unattacked.backdoor_rates if unattacked else ()
            scores.setdefault(rule, {})[attack] = replace(score, clean_rates=clean_rates)
    return scores


def _score(runs: Sequence[Run], metric: str, split: Split, folder: Path) -> Score:
    """Collect the score of one case from its runs, one per seed."""
    success = success_metric(runs, split)
    obstructed = [run for run in runs if _obstacle([run])]
    return Score(
        values=tuple(run.metrics[metric] for run in runs if run.is_usable and metric in run.metrics),
        backdoor_rates=tuple(run.metrics[success] for run in runs if run.is_usable and success in run.metrics),
        folders=tuple(run.folder.relative_to(folder).as_posix() for run in runs),
        problem=_why_no_score(runs, metric),
        outnumbered=any(run.outnumbered for run in runs),
        obstacle=_obstacle(runs),
        diverged=bool(obstructed) and all(run.mostly_rejected for run in obstructed),
        limited=any(run.warnings_on(Topic.LIMITED) for run in runs),
        is_flip="label_flip_" in success,
        caveats=caveats_of([without_expected(run, is_provoked) for run in runs], [metric]),
    )


def _why_no_score(runs: Sequence[Run], metric: str) -> str:
    for run in runs:
        if not run.is_usable:
            return " ".join(run.message.split()).rstrip(".") or f"a run {run.state}"
        if metric not in run.metrics:
            return f"the {in_words(metric)} is not finite"
    return ""


def _why_inconclusive(honest: Sequence[Run], metric: str) -> str:
    """Return why the honest-only baseline cannot show the harm of an attack, or "" if it can."""
    if not all(run.is_usable and metric in run.metrics for run in honest):
        return ""
    if obstacle := _obstacle(honest):
        return f"in the honest-only baseline, {obstacle}"
    majority = honest[0].baseline
    value = fmean(run.metrics[metric] for run in honest)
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
