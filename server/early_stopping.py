"""Chooses the best round, and the end of a run, by metrics with a declared direction, never by test samples."""

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.files.keys import get
from fedgen.server.formatting import after_rounds, finite, format_count, human_metric
from fedgen.tracking.record import RoundRecord

Directions = Mapping[str, bool]
"""{reported metric: whether a lower value is better}, of metrics that declare it."""

Points = list[tuple[int, float]]
"""(round, value) of the rounds in which a metric is finite."""


def why_metric_cannot_select(on: str) -> str:
    """Explain why this metric must not select settings; "" for a validation metric."""
    if MetricName.of(on).split == "validation":
        return ""
    if on.startswith("last_"):
        return f'on = "{on}": a mean over evaluations cannot select; name a metric such as "validation_accuracy"'
    return (
        f'on = "{on}": selecting on the test set biases the reported result; name a validation metric, such as '
        '"validation_accuracy"'
    )


@dataclass(frozen=True)
class SelectedRound:
    """The round that a validation metric has chosen, and the value of the test metric in it."""

    by: str
    round: int
    value: float

    def words(self, metric: str) -> str:
        return f"{human_metric(metric, self.value)} {after_rounds(self.round + 1)}, chosen by {in_words(self.by)}"

    def progress_words(self, metric: str) -> str:
        """Describe the round beside a progress counter, which counts rounds from 1."""
        return f"best model: {in_words(metric)} {self.words(metric)}"


def best(points: Iterable[tuple[int, float]], lower: bool) -> tuple[int, float]:
    """Round and value of the best point, the first of equals."""
    sign = 1 if lower else -1
    return min(points, key=lambda point: sign * point[1])


def unlearns(config: Mapping[str, Any]) -> bool:
    """Return whether a run with these settings cleans only its last model, so that it has no best round."""
    return bool(get(config, "aggregation.unlearning_samples"))


def deciding(on: str, known: Container[str]) -> str:
    """Return the metric that decides for `on`: that of the personalised models, if it is among the `known` ones.

    >>> deciding("validation_loss", ["validation_loss", "validation_client_sample_weighted_loss"])
    'validation_client_sample_weighted_loss'
    """
    name = MetricName.of(on)
    return str(name.personalised) if name.split == "validation" and str(name.personalised) in known else on


def choosers(metric: str) -> list[str]:
    """The metrics that may choose a round for a test metric; the first that a run has does."""
    name = MetricName.of(metric).on("validation")
    names = [name.over("client_sample_weighted"), name.over("mean")] if name.of_clients else [name]
    return [*map(str, [*names, MetricName("loss", "validation")])]


def select_round(metric: str, histories: Mapping[str, Points], directions: Directions) -> SelectedRound | None:
    """Return a test metric at the round with the best validation counterpart, or else validation loss; or None."""
    if MetricName.of(metric).split != "test":
        return None
    for by in choosers(metric):
        if by in directions and histories.get(by):
            at, _ = best(histories[by], directions[by])
            values = dict(histories.get(metric, []))
            return SelectedRound(by, at, values[at]) if at in values else None
    return None


@dataclass(frozen=True)
class Lead:
    """The best round so far by one metric. A later value must be better by `margin` to take the lead."""

    by: str
    lower: bool
    margin: float = 0.0
    round: int = -1
    value: float | None = None

    def after(self, round: int, metrics: Mapping[str, float | None]) -> Lead:
        """The lead after another round: this very object if it was not beaten."""
        by = deciding(self.by, metrics)
        value = finite(metrics.get(by))
        if value is None:
            return self
        if self.value is not None:
            gain = self.value - value if self.lower else value - self.value
            if gain <= self.margin:
                return self
        return replace(self, by=by, round=round, value=value)


REJECTED_ROUNDS, REJECTED_UPDATES = 5, 20
"""A run ends after so many rounds in a row without an admitted update. A small cohort, in which that may happen at
random, needs so many rejected updates too."""


@dataclass(frozen=True)
class Stopping:
    """Early stopping: by `federation.stop` if there is a lead, and `on_rejections` if all updates are rejected.

    Looks at every `every`-th round only: the last round of a shorter plan is evaluated too, and must decide nothing, so
    that a run which is resumed with more rounds ends like one that had them from the start.
    """

    lead: Lead | None = None
    patience: int = 1
    every: int = 1
    waited: int = 0
    on_rejections: bool = False
    rejected_rounds: int = 0
    rejected_updates: int = 0
    failures_in_a_row: int = 0
    has_had_replies: bool = False
    was_attacked: bool = False

    def after_record(self, record: RoundRecord) -> Stopping:
        """Count a finished round, with its metrics and its rejected updates."""
        # The metrics of such a record may be from after the decision, such as those of the model after unlearning.
        after = self.after(record.round, {} if record.ending == "early_stopping" else record.metrics)
        after = replace(after._count_failures(record), was_attacked=self.was_attacked or bool(record.attacked))
        if self.on_rejections and record.all_rejected and record.round >= 0:
            updates = self.rejected_updates + (record.honest_rejected or 0)
            return replace(after, rejected_rounds=self.rejected_rounds + 1, rejected_updates=updates)
        has_admitted = record.clients.admitted if record.messages is None else record.messages
        return replace(after, rejected_rounds=0, rejected_updates=0) if has_admitted and self.rejected_rounds else after

    def _count_failures(self, record: RoundRecord) -> Stopping:
        if record.clients.admitted or record.clients.rejected:
            return replace(self, failures_in_a_row=0, has_had_replies=record.round >= 0)
        return replace(self, failures_in_a_row=self.failures_in_a_row + record.clients.failed)

    @property
    def gives_up(self) -> bool:
        """Whether the run ends because all updates are rejected."""
        return self.rejected_rounds >= REJECTED_ROUNDS and self.rejected_updates >= REJECTED_UPDATES

    def after(self, round: int, metrics: Mapping[str, float | None]) -> Stopping:
        if self.lead is None or (round + 1) % self.every:
            return self
        lead = self.lead.after(round, metrics)
        return replace(self, lead=lead, waited=round - lead.round)

    @property
    def reason(self) -> str:
        """The reason why the run ends here; empty while it continues."""
        if self.gives_up:
            return f"ended early, as all updates were rejected in {self.rejected_rounds} rounds in a row"
        if self.lead is None or self.waited < self.patience:
            return ""
        name = in_words(self.lead.by)
        waited = format_count(self.waited, "round")
        if self.lead.value is None:
            return f"ended early, as {name} had no finite value in {waited}"
        margin = f" by more than {self.lead.margin:g}" if self.lead.margin else ""
        return f"ended early, as {name} has not improved{margin} in the last {waited}"
