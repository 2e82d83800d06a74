"""Tells a metric that is undefined, such as the AUC of one class, from a run that has diverged.

Both give values that are not finite, so the kind of metric decides:

- With {"loss": 0.4, "auc": NaN}, the AUC is *undefined*. It is left out of the round's metrics, with one warning in
  the run. An infinite value of such a metric also gets a warning, but is kept.
- With {"loss": NaN, "auc": NaN}, the run has *diverged*, because a loss is always defined. All metrics are kept, and
  the event "not_finite" marks the run as degraded.

`screen_metrics` does all of this for a round. `without_undefined` only filters, for callers that have no running round.
"""

from collections.abc import Iterable
from math import isfinite, isnan

from fedgen.basics.notes import Topic
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.federation import Federation
from fedgen.server.rounds.session import Session
from fedgen.tracking.record import Metrics

FOR_SOME_BATCHES = "undefined for some batches, which its mean leaves out; for one value per set, use training.evaluate"
FOR_SOME_PARTICIPANTS = "undefined for some participants, which its mean leaves out; to count them, return no NaN"
FOR_WHOLE_SET = "undefined, and is left out; check that these samples have all classes, or whatever else it needs"
INFINITE = "infinite in some rounds; return NaN for the samples that it should leave out"
"""These complete the warning "the <metric> is ..."."""


def may_be_undefined(federation: Federation, name: str) -> bool:
    """Return whether a metric can be NaN although training has not diverged, as an AUC can and a loss cannot."""
    metric = MetricName.of(name)
    if metric.is_loss or not federation.method_traits.predicts:
        return False
    return metric.split == "train" or metric.of_attack or metric.measure in federation.measures


def without_undefined(federation: Federation, metrics: Metrics) -> Metrics:
    """Leave out the metrics that are NaN, unless the model has diverged."""
    if _has_diverged(federation, metrics):
        return metrics
    return {name: value for name, value in metrics.items() if value is None or not isnan(value)}


def screen_metrics(session: Session, metrics: Metrics) -> Metrics:
    """Return the metrics `without_undefined`. Warn of those that are left out, and log a divergence."""
    if _has_diverged(session.federation, metrics):
        note_not_finite(session, metrics)
        return metrics
    defined = without_undefined(session.federation, metrics)
    left_out = [name for name in metrics if name not in defined]
    note_undefined(session, _select_means(left_out), FOR_WHOLE_SET)
    infinite = _find_not_finite(defined)
    note_undefined(session, _select_means(infinite), INFINITE)
    return defined


def _select_means(names: list[str]) -> list[str]:
    """Omit further statistics of a metric, such as its worst value, which would only repeat the warning."""
    return [name for name in names if MetricName.of(name).statistic == "mean"]


def note_undefined(session: Session, names: Iterable[str], explanation: str) -> None:
    """Warn once of each of these metrics. `explanation` ends the sentence, as `FOR_SOME_BATCHES` does."""
    for name in names:
        warning = Topic.METRICS.warning(f"the {in_words(name)} is {explanation}")
        if warning not in session.noted_undefined:
            session.noted_undefined.add(warning)
            session.journal.event("note", None, reason=warning)


def note_not_finite(session: Session, metrics: Metrics) -> None:
    """Log a divergence if any of these values is not finite, whatever its kind of metric."""
    names = _find_not_finite(metrics)
    if names:
        log_divergence(session, names, ", ".join(map(in_words, names)))


def log_divergence(session: Session, names: list[str], subject: str, **details: list[int]) -> None:
    """Log that these metrics are not finite. `subject` begins the message, and `details` are fields of the event."""
    reason = f"{subject}: training diverged, or a loss or metric is not defined for the model's outputs"
    session.journal.event("not_finite", session.run_state.round, metrics=names, **details, reason=reason)


def _has_diverged(federation: Federation, metrics: Metrics) -> bool:
    return any(not may_be_undefined(federation, name) for name in _find_not_finite(metrics))


def _find_not_finite(metrics: Metrics) -> list[str]:
    return [name for name, value in metrics.items() if value is not None and not isfinite(value)]
