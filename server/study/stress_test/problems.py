"""Explains why the runs of a stress test give no usable score. Each function returns a reason, or "".

A *case* is a pair (rule, attack), and has one run per seed. Three things can go wrong:

- A case's *value is missing*. That may count against the rule, as when an attack makes the model diverge.
- A case leaves its *rule untested*, with or without values, as when the attack crashes.
- The whole test is *inconclusive*, as the honest clients alone learn too little for any harm to show.
"""

import re
from collections.abc import Sequence
from statistics import fmean

from fedgen.basics.notes import Topic
from fedgen.custom.origin import names_custom_code
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.files.keys import get
from fedgen.server.compare.runs import Run
from fedgen.server.compare.shared_errors import without_cells
from fedgen.server.compare.stress_test.criteria import TOLERATED_POINTS, TOLERATED_SKIPS
from fedgen.server.formatting import format_count, human_metric
from fedgen.server.study.stress_test.flower_app import find_failure_reason

USER_CODE_ERROR = r"byzantine\.attack |[^:(]+:\d+: "
"""The start of an error of an attack function, or of any exception with a location in the user's code."""


def why_value_is_missing(runs: Sequence[Run], metric: str) -> str:
    """Return why a run of one case has no value of the metric, or "" if all have one."""
    for run in runs:
        if not run.is_usable:
            return _as_clause(run.message) or f"a run {run.state}"
        if metric not in run.metrics:
            return f"the {in_words(metric)} is not finite"
    return ""


def why_rule_is_untested(runs: Sequence[Run]) -> str:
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


def why_inconclusive(honest_only_runs: Sequence[Run], metric: str) -> str:
    """Return why the honest-only baseline cannot show the harm of an attack, or "" if it can."""
    if not all(run.is_usable and metric in run.metrics for run in honest_only_runs):
        return ""
    reason = why_rule_is_untested(honest_only_runs)
    if reason:
        return f"in the honest-only baseline, {reason}"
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


def _has_learned_nothing(run: Run) -> bool:
    return bool(run.warnings_on(Topic.NOT_LEARNED) or run.warnings_on(Topic.DIVERGED))


def _as_clause(message: str) -> str:
    """Put a message on one line, without its full stop or any cell of the data."""
    return " ".join(without_cells(message).split()).rstrip(".")
