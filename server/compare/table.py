"""Tables of runs: one row for each combination of settings, with mean and spread over the seeds."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from math import sqrt
from typing import Literal

import numpy as np

from fedgen.basics.notes import Topic
from fedgen.errors import SettingError, suggest
from fedgen.evaluation.metric_names import PERSONALISED, MetricName, in_words, meant_by
from fedgen.files.keys import get
from fedgen.server.compare.caveats import describe_mixture, describe_rounds
from fedgen.server.compare.choose import RunSelection
from fedgen.server.compare.differences import UNSET
from fedgen.server.compare.expanded import automatic_value, differing_automatic_keys
from fedgen.server.compare.labels import label_of, named_value
from fedgen.server.compare.last_evaluations import LAST_EVALUATIONS, with_means_of_last
from fedgen.server.compare.requested import BOUND
from fedgen.server.compare.run_warnings import describe_warnings
from fedgen.server.compare.runs import Run, heads_in, names_of, settings_key
from fedgen.server.compare.weaknesses import describe_scoring
from fedgen.server.store.guarantee import model_guarantee, total_epsilon
from fedgen.server.store.stored_run import TO_HONEST, direction_of
from fedgen.server.words import (
    clip_text,
    format_count,
    join_words,
    leading_metric,
    members_of,
    printable,
    states_of,
    upper_first,
)

Spread = Literal["deviation", "interval"]
"""Standard deviation of the runs, or the 95 % confidence interval of their mean."""

At = Literal["last", "chosen"]
"""The value in the last evaluated round, or in the round that the validation set chooses."""

CONFIDENCE = 0.95


@dataclass(frozen=True)
class Estimate:
    """The mean of a metric over runs. `low` and `high` are the mean -+ the standard deviation, or the interval."""

    values: tuple[float, ...]
    mean: float
    low: float
    high: float


@dataclass(frozen=True)
class Row:
    """Runs of equal settings, with an estimate for each metric. `missed` counts those that did not reach the target."""

    settings: Mapping[str, object]
    runs: tuple[Run, ...]
    estimates: Mapping[str, Estimate]
    missed: int = 0

    @property
    def labels(self) -> list[str]:
        return list(self.runs[0].labels.values())

    @property
    def names(self) -> list[str]:
        """The display names of the row's settings."""
        return list(self.runs[0].names.values())

    @property
    def auto_rules(self) -> list[str]:
        """What the rule "auto" stood for in the runs; empty for other rules."""
        return list(dict.fromkeys(run.auto_rule for run in self.runs if run.auto_rule))

    @property
    def remark(self) -> str:
        """Counts of the runs that are missing, degraded, diverged, short or not finite, and rejected honest updates."""
        return self._remark(str)

    @property
    def remark_in_words(self) -> str:
        """The remark with the metrics' display names."""
        return self._remark(in_words)

    def _remark(self, display_name: Callable[[str], str]) -> str:
        parts = [states_of(run.state for run in self.runs if run.state != "completed")]
        completed = sum(run.is_usable for run in self.runs)
        parts.append(f"{self.missed} missed the target" if self.missed else "")
        if diverged := sum(bool(run.warnings_on(Topic.DIVERGED)) for run in self.runs):
            parts.append(f"{diverged} diverged")
        if early := sum(run.ended_early for run in self.runs):
            parts.append(f"{early} ended early")
        if rejected := sum(run.honest_rejected for run in self.runs):
            parts.append(f"{format_count(rejected, 'honest update')} rejected")
        parts.append(describe_mixture([run for run in self.runs if run.is_usable]))
        without = {metric: completed - len(estimate.values) for metric, estimate in self.estimates.items()}
        return ", ".join(
            [
                *filter(None, parts),
                *(f"{count} without {display_name(metric)}" for metric, count in without.items() if count),
            ]
        )


@dataclass(frozen=True)
class RunTable:
    """A comparison of runs, whose differing keys have short `names` and display `heads`.

    `earlier` runs are in no row. `against` lists the requested cost axes, and `target` describes the target, if any.
    """

    names: Mapping[str, str]
    metrics: tuple[str, ...]
    rows: tuple[Row, ...]
    spread: Spread
    at: At
    choice: RunSelection | None = None
    earlier: tuple[Run, ...] = ()
    heads: Mapping[str, str] = field(default_factory=dict)
    against: tuple[str, ...] = ()
    target: str = ""

    @property
    def runs(self) -> list[Run]:
        return [run for row in self.rows for run in row.runs]

    def lower_is_better(self, metric: str) -> bool:
        return bool(self.known_direction(metric))

    def known_direction(self, metric: str) -> bool | None:
        """Return whether lower is better, or None if the metric does not declare that."""
        declared: Mapping[str, bool] = next((run.directions for run in self.runs if metric in run.directions), {})
        return direction_of(metric, declared)


def table_of(
    runs: Sequence[Run] | RunSelection,
    metrics: Sequence[str] = (),
    spread: Spread = "deviation",
    at: At = "last",
    earlier: Sequence[Run] = (),
) -> RunTable:
    """Tabulate runs or a selection, with one row per combination of settings. The default metric is the leading one."""
    choice = runs if isinstance(runs, RunSelection) else None
    runs = with_means_of_last(runs.runs if isinstance(runs, RunSelection) else runs, metrics)
    known = list(dict.fromkeys(name for run in runs for name in run.metrics))
    marker = [PERSONALISED] * any(run.is_personalised and _has_local_tests(run) for run in runs)  # older runs lack it
    preferred = next((run.leading for run in runs if run.leading), "")
    chosen = tuple(metrics) or tuple(filter(None, [leading_metric([*known, *marker], preferred)]))
    chosen = tuple(meant_by(metric, known) for metric in chosen)
    for metric in chosen:
        if metric not in known:
            raise SettingError(f"no run has a metric {metric!r}; {suggest(metric, known)}")
    groups: dict[Hashable, list[Run]] = {}
    for run in runs:
        groups.setdefault(settings_key(run), []).append(run)
    rows = [_row(group, chosen, spread, at) for group in groups.values()]
    return RunTable(names_of(runs), chosen, tuple(rows), spread, at, choice, tuple(earlier), heads_in(runs))


def _has_local_tests(run: Run) -> bool:
    return any(MetricName.of(name).of_clients and MetricName.of(name).split == "test" for name in run.metrics)


def _row(runs: Sequence[Run], metrics: Sequence[str], spread: Spread, at: At) -> Row:
    estimates = {}
    for metric in metrics:
        if values := [value for run in runs if run.is_usable and (value := value_of(run, metric, at)) is not None]:
            estimates[metric] = estimate(values, spread)
    return Row(runs[0].settings, tuple(runs), estimates)


def value_of(run: Run, metric: str, at: At) -> float | None:
    return run.metrics.get(metric) if at == "last" or metric not in run.points else run.chosen(metric)


def estimate(values: Sequence[float], spread: Spread) -> Estimate:
    """Estimate the mean and the spread. A single value has no spread.

    The interval is Student's, mean -+ t s / sqrt(n), with n - 1 degrees of freedom. For three runs, t is 4.3, not 2.

    >>> estimate([1.0, 2.0, 3.0], "deviation")
    Estimate(values=(1.0, 2.0, 3.0), mean=2.0, low=1.0, high=3.0)
    """
    numbers = np.array(values, np.float64)
    mean = float(numbers.mean())
    if len(numbers) == 1:
        return Estimate(tuple(values), mean, mean, mean)
    half = sqrt(float(((numbers - mean) ** 2).sum()) / (len(numbers) - 1)) * deviations(len(numbers), spread)
    return Estimate(tuple(values), mean, mean - half, mean + half)


def deviations(runs: int, spread: Spread) -> float:
    """Return the half-width of the spread, in standard deviations of the runs."""
    if spread == "deviation" or runs < 2:
        return 1.0
    from scipy.special import stdtrit  # the import takes seconds, and most tables do not need it

    return float(stdtrit(runs - 1, (1 + CONFIDENCE) / 2)) / sqrt(runs)


MAX_REASONS = 5

MAX_NAMED_ROWS = 5
"""The maximum number of rows that a sentence names."""

SPREADS: dict[Spread, str] = {
    "deviation": "standard deviation",
    "interval": "95 % confidence interval of the mean (Student's t)",
}


def remarks(table: RunTable) -> list[str]:
    """Return the sentences that are printed below a table."""
    return [
        legend_of(table),
        *table_notes(table),
        *missing_result_notes(table),
        *(f"Warning: {printable(warning)}." for warning in describe_warnings(all_runs(table), table.runs)),
    ]


def table_notes(table: RunTable) -> list[str]:
    """Return the remarks besides the legend, the missing results and the warnings, which a page shows elsewhere."""
    return [
        *(table.choice.sentences if table.choice else ()),
        *auto_rule_notes(table),
        *automatic_value_notes(table),
        *selection_privacy_notes(table),
        *outnumbered_notes(table),
        *rejection_notes(table),
        *mixture_notes(table),
        *early_stop_notes(table),
        *direction_notes(table),
    ]


def legend_of(table: RunTable) -> str:
    """Explain the numbers of the table."""
    which = "last evaluated round" if table.at == "last" else "round that the validation set chooses"
    single_runs = all(len(found.values) == 1 for row in table.rows for found in row.estimates.values())
    words = f"Metrics of the {which}" + ("." if single_runs else f": mean over the seeds, and {SPREADS[table.spread]}.")
    words += f" Costs are those of first reaching the target, {table.target}." if table.target else ""
    means = [in_words(metric) for metric in table.metrics if metric in TO_HONEST and table.at == "last"]
    words += f" The mean over the rounds is shown for {join_words(means)}." if means else ""
    for match in filter(None, map(LAST_EVALUATIONS.fullmatch, table.metrics)):
        words += f" {upper_first(in_words(match[0]))} is the mean over the last {match['count']} evaluations."
    return " ".join([words, *describe_scoring(table.runs, table.metrics)])


def early_stop_notes(table: RunTable) -> list[str]:
    """Name the rows in which runs ended before their planned round."""
    rows = [row for row in table.rows if any(run.ended_early for run in row.runs)]
    if not rows:
        return []
    rounds = describe_rounds([run for run in table.runs if run.ended_early])
    return [f"In {_name_rows(table, rows)} training ended early, after {rounds}."]


def direction_notes(table: RunTable) -> list[str]:
    """Name the metrics by which rows are ranked although their better direction is unknown."""
    unknown = [in_words(metric) for metric in table.metrics if table.known_direction(metric) is None]
    if not unknown or len(table.rows) < 2:
        return []
    return [f"Rankings assume that higher is better for {join_words(unknown)}, as lower_is_better is not declared."]


def automatic_value_notes(table: RunTable) -> list[str]:
    """State the derived values that no column shows: f, and any others that differ between the rows."""
    keys = dict.fromkeys([BOUND, *differing_automatic_keys(table.runs)])
    rows_by_value: dict[str, list[Row]] = {}
    for key in keys:
        for row in table.rows:
            values = (_describe_automatic(run, key) for run in row.runs if key in run.automatic)
            for value in dict.fromkeys(filter(None, values)):
                rows_by_value.setdefault(value, []).append(row)
    return [f"In {_name_rows(table, rows)} {value}." for value, rows in rows_by_value.items()]


def _describe_automatic(run: Run, key: str) -> str:
    value = automatic_value(run, key)
    if value is UNSET or (key == BOUND and (value == 0 or run.auto_rule)):  # `auto_rule_notes` has that rule's f
        return ""
    if key == "federation.cohort" and isinstance(value, float):
        return "the cohort is all clients" if value == 1 else f"the cohort is {100 * value:g} % of the clients"
    return f"f = {value}" if key == BOUND else f"{key} = {label_of(value)}"


def auto_rule_notes(table: RunTable) -> list[str]:
    """Say what the rule "auto" stood for, with one sentence for each meaning and the rows that have it."""
    rows_by_meaning: dict[str, list[Row]] = {}
    for row in table.rows:
        for meaning in row.auto_rules:
            rows_by_meaning.setdefault(meaning, []).append(row)
    if len(rows_by_meaning) == 1:
        return [f"The rule auto is {meaning}." for meaning in rows_by_meaning]
    return [f"In {_name_rows(table, rows)} the rule auto is {meaning}." for meaning, rows in rows_by_meaning.items()]


def selection_privacy_notes(table: RunTable) -> list[str]:
    """State the privacy cost of all runs together, as a selection depends on every one of them."""
    runs = {run.folder: run for run in (*all_runs(table), *table.earlier) if run.points}
    records = [model_guarantee(run.privacy) for run in runs.values() for _ in (run.folder, *run.repeats)]
    superseded = {folder: record for run in all_runs(table) for folder, record in run.superseded_privacy.items()}
    records += map(model_guarantee, superseded.values())
    without_noise = records.count({})
    if len(records) < 2 or without_noise == len(records):
        return []
    if without_noise:
        return [f"{without_noise} of {len(records)} runs had no noise: no epsilon holds for a choice among them."]
    delta = max(record["delta"] for record in records)
    spent = total_epsilon(records, delta, dict.fromkeys(unit for record in records for unit in record["epsilon"]))
    bounds = join_words(
        f"no epsilon holds for a {unit}" if epsilon is None else f"epsilon is {epsilon:.3g} for every {unit}"
        for unit, epsilon in spent.items()
    )
    which = f"these {len(records)} runs" + (f", {len(superseded)} of them superseded," if superseded else "")
    return [f"A choice among {which} depends on all of them: {bounds}, at delta {delta:g}, and not that of one run."]


def outnumbered_notes(table: RunTable) -> list[str]:
    """Return a sentence on the rows with more than f Byzantine clients in some round, if there are any."""
    rows = [row for row in table.rows if any(run.outnumbered for run in row.runs)]
    if not rows:
        return []
    excesses = [run.outnumbered for row in rows for run in row.runs if run.outnumbered]
    members = {members_of(get(run.config, "federation.mode")) for row in rows for run in row.runs}
    who = members.pop() if len(members) == 1 else "participants"
    worst = max(excesses, key=lambda excess: excess.most - excess.f)
    rounds = format_count(max(excess.rounds for excess in excesses), "round")
    return [
        f"In {_name_rows(table, rows)} more {who} were Byzantine than {worst.name_of_f}, up to {worst.most} where "
        f"f = {worst.f}, in at most {rounds} of a run: the rule gives no guarantee there."
    ]


def rejection_notes(table: RunTable) -> list[str]:
    """Name the rows in which updates of honest clients were rejected, as some formats have no column of remarks."""
    rows = [row for row in table.rows if any(run.honest_rejected for run in row.runs)]
    return [f"In {_name_rows(table, rows)} honest updates were rejected; each run's report says why."] if rows else []


def _common_setting(table: RunTable, rows: list[Row]) -> str:
    """Name the values of one setting that exactly these rows have, or return "" if there is no such setting."""
    for position, head in enumerate(table.heads.values()):
        values = dict.fromkeys(row.names[position] for row in rows)
        if len(values) < len(rows) == sum(row.names[position] in values for row in table.rows):
            return join_words(named_value(head, value) for value in values)
    return ""


def _name_rows(table: RunTable, rows: list[Row]) -> str:
    """Name some rows of the table for use in a sentence."""
    if len(rows) == len(table.rows):
        return "every row"
    if setting := _common_setting(table, rows):
        return f"the runs with {setting},"
    names = [", ".join(map(named_value, table.heads.values(), row.names)) for row in rows]
    if len(names) > MAX_NAMED_ROWS + 1:
        names[MAX_NAMED_ROWS:] = [f"and {len(names) - MAX_NAMED_ROWS} others"]
    return f"{len(rows)} of {len(table.rows)} rows ({'; '.join(names)})"


def mixture_notes(table: RunTable) -> list[str]:
    """Name the rows that average runs of different data or code, and what differs in that code."""
    rows_by_mixture: dict[str, list[Row]] = {}
    for row in table.rows:
        usable = [run for run in row.runs if run.is_usable]
        if mixture := describe_mixture(usable):
            names = {name for run in usable for name in usable[0].code.changes_to(run.code).changed}
            details = clip_text(join_words(sorted(names)))
            if not details and any(run.has_changed_code for run in usable):
                details = "it changed while a run was in progress"
            rows_by_mixture.setdefault(f"{mixture} ({details})" if details else mixture, []).append(row)
    return [f"In {_name_rows(table, rows)} the runs had {mixture}." for mixture, rows in rows_by_mixture.items()]


def all_runs(table: RunTable) -> list[Run]:
    """Return the runs of the table, including those that were not selected."""
    return list(table.choice.tried) if table.choice else table.runs


def left_out(table: RunTable) -> str:
    """Count the runs of earlier commands that are in no row, and say how to show them; empty without any."""
    if not table.earlier:
        return ""
    homes = dict.fromkeys(str(run.folder.parent) for run in table.earlier)
    are = "is" if len(table.earlier) == 1 else "are"
    all_of_them = shlex.join(["fedgen", "compare", *homes])
    return (
        f"{format_count(len(table.earlier), 'run')} of earlier commands {are} left out; `{all_of_them}` shows all runs."
    )


def describe_run_counts(table: RunTable) -> str:
    """Count the runs, such as "36 runs: 30 completed, 6 refused; 24 not chosen"."""
    runs = all_runs(table)
    others = len(table.choice.others) if table.choice else 0
    return f"{format_count(len(runs), 'run')}: {states_of(run.state for run in runs)}" + (
        f"; {others} not chosen" if others else ""
    )


def missing_result_notes(table: RunTable) -> list[str]:
    """Count the runs if some have no result, with one sentence for each reason."""
    without_result = [run for run in all_runs(table) if not run.is_usable]
    if not without_result and not (table.choice and table.choice.others):
        return []
    counts = Counter((run.state, reason_of(run)) for run in without_result)
    reasons = [f"{count} {state}: {reason}" for (state, reason), count in counts.items() if reason]
    if len(reasons) > MAX_REASONS:
        reasons[MAX_REASONS:] = [f"... and {format_count(len(reasons) - MAX_REASONS, 'more reason')}"]
    return [f"{describe_run_counts(table)}.", *reasons]


def reason_of(run: Run) -> str:
    """Return why a run has no result, on one line and without the resume command."""
    text = " ".join(printable(re.split(r"; `fedgen(?: resume|\.run)", run.message)[0]).split())
    return text if len(text) <= 300 else f"{text[:300]} ..."


def states_in(runs: Sequence[Run]) -> str:
    """Describe the states of runs, such as "completed" or "completed and refused"."""
    return join_words(dict.fromkeys(run.state for run in runs))


def with_client_columns(table: RunTable, worst: bool = True) -> RunTable:
    """Put the mean weighted by samples beside a leading mean over clients, and add their `worst` tenth if known."""
    if not table.metrics:
        return table
    first = MetricName.of(table.metrics[0])
    more = [first.over("client_sample_weighted")] if first.statistic == "client" else []
    more += [first.over("client_worst_tenth")] if worst else []
    known = [name for name in map(str, more) if any(name in run.metrics for run in table.runs)]
    metrics = [*dict.fromkeys([*table.metrics, *known])]
    if len(metrics) == len(table.metrics):
        return table
    return table_of(table.choice or table.runs, metrics, table.spread, table.at, table.earlier)
