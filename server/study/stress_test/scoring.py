"""Turns the runs of a stress test into its result.

A *case* is a pair (rule, attack), and has one run per seed. Constants stand in for the rule or the attack of the cases
with which the tested rules are compared:

    case                      what runs                                      where its score goes
    ("krum", "alie")          a tested rule under an attack                  `scores`
    (NO_RULE, "alie")         the plain mean under that attack               `undefended`
    (NO_RULE, ATTACK_FREE)    the mean, with all clients honest              `baselines`
    (NO_RULE, HONEST_ONLY)    the mean, without the attackers' updates       `baselines`
    (UNATTACKED, "backdoor")  the mean, with the trigger but no attackers    the `clean_rates` of that attack's scores

A case's `Score` collects the final metric of its runs, and anything that went wrong (`problems.py`). The result
leaves out the warnings that the test provokes on purpose, such as that the mean withstands no attack.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from fedgen.basics.notes import Topic
from fedgen.evaluation.metric_names import MetricName
from fedgen.server.compare.caveats import caveats_of
from fedgen.server.compare.run_warnings import describe_warnings
from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_test.criteria import ATTACK_FREE, HONEST_ONLY, Score
from fedgen.server.compare.stress_test.paper import success_metric
from fedgen.server.compare.stress_test.result import StressResult
from fedgen.server.compare.weaknesses import weaknesses_of
from fedgen.server.study.live_warnings import without_expected
from fedgen.server.study.stress_test.conditions import describe_coverage
from fedgen.server.study.stress_test.flower_app import find_note_about
from fedgen.server.study.stress_test.metric import choose_metric, direction_warnings, is_lower_better
from fedgen.server.study.stress_test.problems import why_inconclusive, why_rule_is_untested, why_value_is_missing
from fedgen.server.study.stress_test.runs import is_provoked
from fedgen.server.study.stress_test.suite import (
    NO_RULE,
    UNATTACKED,
    WHOLE_SUITE,
    Case,
    Split,
    StressPlan,
    StressRequest,
)
from fedgen.server.study.study import Study


def build_result(
    study: Study, runs: Mapping[Case, Sequence[Run]], plan: StressPlan, request: StressRequest, conditions: str
) -> StressResult:
    """Collect the scores of a finished study, given the runs of each case."""
    attack_free = runs[NO_RULE, ATTACK_FREE][0]
    metric = choose_metric(attack_free, request)
    score_by_case = {case: _score(case_runs, metric, request.split, study.folder) for case, case_runs in runs.items()}
    tables = _arrange_scores(score_by_case)
    is_flower_app = plan.schedule is not None
    has_whole_suite = not request.attacks or WHOLE_SUITE in request.attacks
    weaknesses = [weakness for case_runs in runs.values() for weakness in weaknesses_of(case_runs)]
    run_warnings = describe_warnings([without_expected(run, is_provoked) for run in study.asked])
    return StressResult(
        folder=study.folder,
        name=study.index.name,
        version=plan.version,
        metric=metric,
        lower_is_better=is_lower_better(metric, attack_free, request),
        conditions=" ".join([conditions, *_explain_metrics(attack_free, metric, request.split, is_flower_app)]),
        baselines=tables.baselines,
        scores=tables.scores,
        skipped=plan.skipped,
        partial=request.quick or not has_whole_suite,
        state="completed" if _are_required_runs_usable(runs) else "failed",
        inconclusive=why_inconclusive(runs[NO_RULE, HONEST_ONLY], metric),
        undefended=tables.undefended,
        coverage=describe_coverage(runs) if is_flower_app else "",
        weaknesses=tuple(dict.fromkeys(weaknesses)),
        warnings=(*direction_warnings(metric, attack_free, request), *run_warnings),
        auto_rules=_describe_auto_rules(runs, tested_rules=tables.scores),
    )


def _are_required_runs_usable(runs: Mapping[Case, Sequence[Run]]) -> bool:
    """Return whether all runs have a result, except those of the undefended mean, which an attack may break."""
    for (rule, attack), case_runs in runs.items():
        is_required = rule != NO_RULE or attack in (ATTACK_FREE, HONEST_ONLY)
        if is_required and not all(run.is_usable for run in case_runs):
            return False
    return True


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


class _ScoreTables(NamedTuple):
    scores: dict[str, dict[str, Score]]  # by rule, then by attack
    undefended: dict[str, Score]  # by attack
    baselines: dict[str, Score]


def _arrange_scores(score_by_case: Mapping[Case, Score]) -> _ScoreTables:
    """Put each score where the table at the top of this file says."""
    tables = _ScoreTables(scores={}, undefended={}, baselines={})
    for (rule, attack), measured in score_by_case.items():
        if rule == UNATTACKED:
            continue
        without_attackers = score_by_case.get((UNATTACKED, attack))
        score = replace(measured, clean_rates=without_attackers.backdoor_rates if without_attackers else ())
        if rule != NO_RULE:
            tables.scores.setdefault(rule, {})[attack] = score
        elif attack in (ATTACK_FREE, HONEST_ONLY):
            tables.baselines[attack] = score
        else:
            tables.undefended[attack] = score
    return tables


def _score(runs: Sequence[Run], metric: str, split: Split, folder: Path) -> Score:
    """Collect the score of one case from its runs, one per seed."""
    success_rate_name = success_metric(runs, split)  # of a backdoor or a label flip
    uninformative_runs = [run for run in runs if why_rule_is_untested([run])]
    has_diverged = bool(uninformative_runs) and all(run.mostly_rejected for run in uninformative_runs)
    has_norm_limit_rejected_attackers = any(run.warnings_on(Topic.LIMITED) for run in runs)
    return Score(
        values=_final_values(runs, metric),
        backdoor_rates=_final_values(runs, success_rate_name),
        is_flip="label_flip_" in success_rate_name,
        folders=tuple(run.folder.relative_to(folder).as_posix() for run in runs),
        # These fields say why the case has no usable score.
        problem=why_value_is_missing(runs, metric),
        obstacle=why_rule_is_untested(runs),
        diverged=has_diverged,  # the rule is untested only because admission has rejected most updates
        # These qualify a score: `caveats` has missing seeds, early stops and unexpected warnings.
        outnumbered=any(run.outnumbered for run in runs),  # a rule got more Byzantine updates than its f
        limited=has_norm_limit_rejected_attackers,
        caveats=caveats_of([without_expected(run, is_provoked) for run in runs], [metric]),
    )


def _final_values(runs: Sequence[Run], metric: str) -> tuple[float, ...]:
    return tuple(run.metrics[metric] for run in runs if run.is_usable and metric in run.metrics)
