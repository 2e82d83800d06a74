"""Groups the warnings of several runs, so that each is stated once, with the runs that it concerns."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from fedgen.basics.notes import Topic, WarningNote
from fedgen.server.compare.runs import Run
from fedgen.server.compare.weaknesses import SHARED_WEIGHTS, share_initial_weights

BAD_OUTCOME_TOPICS = frozenset(
    {
        Topic.BOUND_BROKEN,
        Topic.DEGRADED,
        Topic.DIVERGED,
        Topic.EXCLUDED,
        Topic.LIMITED,
        Topic.NOT_LEARNED,
        Topic.REJECTED,
        Topic.UNCHANGED,
        Topic.WEAK_GENERATOR,
    }
)
"""The topics of warnings on how training went. They quote figures of their run, so their texts differ."""

WITH_CAUSES = frozenset({Topic.DEGRADED, Topic.NOT_LEARNED, Topic.UNCHANGED, Topic.WEAK_GENERATOR})
"""The outcomes whose causes and remedies differ between runs, so that one run cannot stand for the others."""

NUMBER = re.compile(r"\d+([.,]\d+)*(e[-+]\d+)?")

MAX_NAMED_RUNS = 6


@dataclass
class WarningGroup:
    """One warning, as {name of a run: its wording in that run}."""

    by_run: dict[str, WarningNote] = field(default_factory=dict)

    @property
    def first(self) -> WarningNote:
        return next(iter(self.by_run.values()))

    def describe_runs(self, total: int) -> str:
        """Name the runs, out of `total`."""
        names = [*self.by_run]
        if len(names) == total:
            return "every run"
        if len(names) > MAX_NAMED_RUNS + 1:
            names[MAX_NAMED_RUNS:] = [f"and {len(names) - MAX_NAMED_RUNS} others"]
        return f"{len(self.by_run)} of {total} runs ({'; '.join(names)})"

    def describe(self, total: int) -> WarningNote:
        example = ", such as the first" if len(set(self.by_run.values())) > 1 else ""
        text = f"in {self.describe_runs(total)}{example}: {self.first}"
        return WarningNote(text, self.first.topic, self.first.settings)


def group_warnings(warnings: Iterable[tuple[str, WarningNote]]) -> dict[str, WarningGroup]:
    """Group (name of a run, warning) by what the warning says, apart from the figures of an outcome."""
    groups: dict[str, WarningGroup] = {}
    for name, warning in warnings:
        groups.setdefault(_group_key(warning), WarningGroup()).by_run.setdefault(name, warning)
    return groups


def _group_key(warning: WarningNote) -> str:
    if warning.topic in WITH_CAUSES:
        return NUMBER.sub("", warning)
    return warning.topic if warning.topic in BAD_OUTCOME_TOPICS else warning


def warning_groups(runs: Sequence[Run]) -> dict[str, WarningGroup]:
    """Group the warnings of stored runs, and that on seeds which share their initial weights."""
    has_distinct_names = len({run.folder.name for run in runs}) == len(runs)
    by_settings: dict[tuple[str, ...], list[Run]] = {}
    for run in runs:
        by_settings.setdefault(tuple(run.labels.values()), []).append(run)
    warnings = [(run, warning) for run in runs for warning in run.warnings]
    for seeds in filter(share_initial_weights, by_settings.values()):
        warnings += [(run, SHARED_WEIGHTS) for run in seeds]
    return group_warnings((run.folder.name if has_distinct_names else str(run.folder), each) for run, each in warnings)


def describe_warnings(runs: Sequence[Run]) -> tuple[WarningNote, ...]:
    """Return the warnings about the study of these runs, then each of theirs once, after the runs that it concerns."""
    groups = warning_groups(runs)
    of_studies = dict.fromkeys(warning for run in runs for warning in run.study_warnings if warning not in groups)
    return (
        *(WarningNote(f"about the study: {warning}") for warning in of_studies),
        *(group.describe(len(runs)) for group in groups.values()),
    )
