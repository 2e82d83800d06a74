"""Turns the runs of a stress test into its result.

A *case* is a pair (rule, attack), and has one run per seed. `NO_RULE` is the plain mean, which runs under each attack
and in two baselines: `ATTACK_FREE` with all clients honest, and `HONEST_ONLY` without the attackers' updates.

A case's `Score` collects the final metric of its runs. Three things can go wrong:

- A case has a *problem* if a run gives no value. That may count against the rule, as when an attack makes it diverge.
- A case has an *obstacle* if its runs say nothing about the rule, with or without values, as when the attack crashes.
- The whole test is *inconclusive* if the honest clients alone learn too little for any harm to show.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from fedgen.basics.notes import Topic
from fedgen.custom.origin import names_custom_code
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.files.keys import get
from fedgen.server.compare.caveats import caveats_of
from fedgen.server.compare.run_warnings import describe_warnings
from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_criteria import (
    ATTACK_FREE,
    HONEST_ONLY,
    TOLERATED_POINTS,
    TOLERATED_SKIPS,
    Score,
)
from fedgen.server.compare.stress_paper import success_metric
from fedgen.server.compare.stress_result import StressResult
from fedgen.server.compare.weaknesses import weaknesses_of
from fedgen.server.study.live_warnings import without_expected
from fedgen.server.study.stress_app import find_failure_reason, find_note_about
from fedgen.server.study.stress_conditions import describe_coverage
from fedgen.server.study.stress_metric import choose_metric, is_lower_better
from fedgen.server.study.stress_runs import is_provoked
from fedgen.server.study.stress_suite import (
    NO_RULE,
    UNATTACKED,
    VERSION,
    WHOLE_SUITE,
    Case,
    Split,
    StressPlan,
    StressRequest,
)
from fedgen.server.study.study import Study
from fedgen.server.words import format_count, human_metric

USER_CODE_ERROR = r"byzantine\.attack |[^:(]+:\d+: "
"""The start of an error of an attack function, or of any exception with a location in the user's code."""


def build_result(
    study: Study, runs: Mapping[Case, Sequence[Run]], plan: StressPlan, request: StressRequest, conditions: str
) -> StressResult:
    """Collect the scores of a finished study, given the runs of each case."""
    attack_free = runs[NO_RULE, ATTACK_FREE][0]
    metric = choose_metric(attack_free, request)
    scores = _score_cases(runs, metric, request.split, study.folder)
    undefended = scores.pop(NO_RULE)
    baselines = {name: undefended.pop(name) for name in (ATTACK_FREE, HONEST_ONLY)}
    required_runs: list[Run] = []
    for (rule, attack), case_runs in runs.items():
        if rule != NO_RULE or attack in baselines:  # the undefended mean may fail under an attack
            required_runs += case_runs
    is_flower_app = plan.schedule is not None
    has_whole_suite = not request.attacks or WHOLE_SUITE in request.attacks
    weaknesses = [weakness for case_runs in runs.values() for weakness in weaknesses_of(case_runs)]
    return StressResult(
        folder=study.folder,
        name=study.index.name,
        version=VERSION,
        metric=metric,
        lower_is_better=is_lower_better(metric, attack_free, request),
        conditions=" ".join([conditions, *_explain_metrics(attack_free, metric, request.split, is_flower_app)]),
        baselines=baselines,
        scores=scores,
        skipped=plan.skipped,
        partial=request.quick or not has_whole_suite,
        state="completed" if all(run.is_usable for run in required_runs) else "failed",
        inconclusive=_why_inconclusive(runs[NO_RULE, HONEST_ONLY], metric),
        undefended=undefended,
        coverage=describe_coverage(runs) if is_flower_app else "",
        weaknesses=tuple(dict.fromkeys(weaknesses)),
        warnings=describe_warnings([without_expected(run, is_provoked) for run in study.asked]),
        auto_rules=_describe_auto_rules(runs, tested_rules=scores),
    )


def _explain_metrics(run: Run, metric: str, split: Split, is_flower_app: bool) -> Iterator[str]:
    """Yield a sentence for each metric that is not simply measured on the global model."""
    attack_success = MetricName.of(success_metric([run], split))
    if attack_success.statistic == "client":
        yield "Success rates are those of the honest clients' own models."
    origin_of_metric = find_note_about(metric, [run]) if is_flower_app else ""
    if origin_of_metric:
        yield f"The {origin_of_metric}."


def _describe_auto_rules(runs: Mapping[Case, Sequence[Run]], tested_rules: Container[str]) -> dict[str, str]:
    """Return label -> what "auto" has stood for, for the tested rules that are "auto"."""
    descriptions = {}
    for (rule, _), case_runs in runs.items():
        for run in case_runs:
            if run.auto_rule and rule in tested_rules:
                descriptions[rule] = run.auto_rule
    return descriptions


def _score_cases(
    runs: Mapping[Case, Sequence[Run]], metric: str, split: Split, folder: Path
) -> dict[str, dict[str, Score]]:
    """Return rule -> attack -> score.

    A case (UNATTACKED, attack) tests no rule. It measures how often a clean model meets the attack's goal, which all
    scores of that attack get as their `clean_rates`.
    """
    by_case = {case: _score(case_runs, metric, split, folder) for case, case_runs in runs.items()}
    scores: dict[str, dict[str, Score]] = {}
    for (rule, attack), score in by_case.items():
        if rule != UNATTACKED:
            unattacked = by_case.get((UNATTACKED, attack))
            clean_rates = unattacked.backdoor_rates if unattacked else ()
            scores.setdefault(rule, {})[attack] = replace(score, clean_rates=clean_rates)
    return scores


def _score(runs: Sequence[Run], metric: str, split: Split, folder: Path) -> Score:
    """Collect the score of one case from its runs, one per seed."""
    success = success_metric(runs, split)  # the name of the success rate of a backdoor or label flip
    obstructed = [run for run in runs if _find_obstacle([run])]
    return Score(
        values=tuple(run.metrics[metric] for run in runs if run.is_usable and metric in run.metrics),
        backdoor_rates=tuple(run.metrics[success] for run in runs if run.is_usable and success in run.metrics),
        folders=tuple(run.folder.relative_to(folder).as_posix() for run in runs),
        problem=_find_problem(runs, metric),
        outnumbered=any(run.outnumbered for run in runs),  # a rule got more Byzantine updates than its f
        obstacle=_find_obstacle(runs),
        diverged=bool(obstructed) and all(run.mostly_rejected for run in obstructed),
        limited=any(run.warnings_on(Topic.LIMITED) for run in runs),
        is_flip="label_flip_" in success,
        caveats=caveats_of([without_expected(run, is_provoked) for run in runs], [metric]),
    )


def _find_problem(runs: Sequence[Run], metric: str) -> str:
    """Return why a run of one case has no value of the metric, or "" if all have one."""
    for run in runs:
        if not run.is_usable:
            return _as_clause(run.message) or f"a run {run.state}"
        if metric not in run.metrics:
            return f"the {in_words(metric)} is not finite"
    return ""


def _has_learned_nothing(run: Run) -> bool:
    return bool(run.warnings_on(Topic.NOT_LEARNED) or run.warnings_on(Topic.DIVERGED))


def _why_inconclusive(honest_only_runs: Sequence[Run], metric: str) -> str:
    """Return why the honest-only baseline cannot show the harm of an attack, or "" if it can."""
    if not all(run.is_usable and metric in run.metrics for run in honest_only_runs):
        return ""
    obstacle = _find_obstacle(honest_only_runs)
    if obstacle:
        return f"in the honest-only baseline, {obstacle}"
    majority_class_accuracy = honest_only_runs[0].baseline
    value = fmean(run.metrics[metric] for run in honest_only_runs)
    if majority_class_accuracy is None or MetricName.of(metric).measure != "accuracy":
        # There is no trivial score to compare with, so the warnings of the runs decide.
        if not all(_has_learned_nothing(run) for run in honest_only_runs):
            return ""
        return "the honest-only baseline has learned nothing; first find settings that learn without an attack"
    if value > majority_class_accuracy + TOLERATED_POINTS:
        return ""
    return (
        f"the honest-only baseline has learned too little for an attack to show ({human_metric(metric, value)}, "
        f"majority class {human_metric(metric, majority_class_accuracy)}); "
        "first find settings that learn without an attack, or set "
        'model.metrics = ["balanced_accuracy"] if the classes are imbalanced'
    )


def _find_obstacle(runs: Sequence[Run]) -> str:
    """Return why the runs of one case are no evidence about their rule, or "" if they are."""
    for run in runs:
        if not run.is_usable and run.state != "failed":  # a failure may be the attack's success, and so is evidence
            return _as_clause(run.message) or f"a run was {run.state}"
        reason = find_failure_reason(run, "refused") or _error_of_attack(run)
        if reason:
            return reason
        # Custom code may have bypassed the rule or the attack. `run.unused` has a short form of each such warning.
        for warning, short_form in zip(run.warnings_on(Topic.NO_EFFECT), run.unused, strict=True):
            if {"aggregation.rule", "byzantine.attack"}.intersection(warning.settings):
                return short_form
        skipped_rounds = sum(run.skipped)  # it has a flag for each round
        rounds = len(run.skipped)
        if skipped_rounds > TOLERATED_SKIPS * rounds:
            return f"{skipped_rounds} of {format_count(rounds, 'round')} were skipped for too few updates"
    return ""


def _error_of_attack(run: Run) -> str:
    """Return the error that ended a run with a custom attack, if it may be a fault of that attack; otherwise ""."""
    attack = str(get(run.config, "byzantine.attack.name"))
    if not names_custom_code(attack):
        return ""
    reason = find_failure_reason(run, "failed")
    return reason if re.match(USER_CODE_ERROR, reason) else ""


def _as_clause(message: str) -> str:
    """Put a message on one line, without its full stop."""
    return " ".join(message.split()).rstrip(".")
