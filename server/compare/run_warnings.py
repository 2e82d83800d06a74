"""Groups the warnings of several runs, so that each is stated once, with the runs that it concerns."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from fedgen.basics.notes import Topic, WarningNote
from fedgen.files.keys import get
from fedgen.server.compare.grouping import group_by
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

HARM_TOPICS = frozenset({Topic.DIVERGED, Topic.NOT_LEARNED, Topic.REJECTED})
"""The outcomes that a successful attack causes."""

PRIVACY_TOPICS = frozenset({Topic.COPYING, Topic.NO_EPSILON})

KEPT_FOR_ALL_CANDIDATES = PRIVACY_TOPICS | {Topic.CHANGED_INPUT, Topic.LOST_FILES, Topic.PROJECT}
"""The topics that matter even in a run that has lost the tuning."""

NUMBER = re.compile(r"\d+([.,]\d+)*(e[-+]\d+)?")


@dataclass
class WarningGroup:
    """One warning, as {name of a run: its wording in that run}."""

    by_run: dict[str, WarningNote] = field(default_factory=dict)

    @property
    def first(self) -> WarningNote:
        return next(iter(self.by_run.values()))

    def describe(self, total: int, is_final: bool = True) -> WarningNote:
        """Return the warning, followed by the number of its runs out of `total` and the run that it quotes."""
        count = len(self.by_run)
        runs = "every run" if count == total else f"{count} of {total} runs"
        if count < total or len(set(self.by_run.values())) > 1:
            runs += f"{', such as' if count > 1 else ':'} {next(iter(self.by_run))}"
        text = f"{self.first} ({'in' if is_final else 'so far in'} {runs})"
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


def warning_groups(runs: Sequence[Run], chosen: Sequence[Run] | None = None) -> dict[str, WarningGroup]:
    """Group the warnings of stored runs, and that on seeds which share their initial weights.

    If tuning has `chosen` some of the runs, the outcomes and the settings of the others are no mistakes.
    """
    winners = {run.folder for run in (runs if chosen is None else chosen)}
    of_winners = {warning for run in runs if run.folder in winners for warning in run.warnings}
    shared = {warning for warning in of_winners if warning.topic not in BAD_OUTCOME_TOPICS}
    attacked = _attacked_for_comparison(runs)
    warnings = []
    for run in runs:
        for warning in run.warnings:
            is_relevant = run.folder in winners or warning in shared or warning.topic in KEPT_FOR_ALL_CANDIDATES
            is_expected = warning.topic in HARM_TOPICS and run.folder in attacked
            if is_relevant and not is_expected:
                warnings.append((run, warning))
    by_settings = group_by(runs, lambda run: tuple(run.labels.values()))
    for seeds in filter(share_initial_weights, by_settings.values()):
        warnings += [(run, SHARED_WEIGHTS) for run in seeds]
    has_distinct_names = len({run.folder.name for run in runs}) == len(runs)
    names = {run.folder: run.folder.name if has_distinct_names else str(run.folder) for run in runs}
    return group_warnings((names[run.folder], warning) for run, warning in warnings)


def _attacked_for_comparison(runs: Sequence[Run]) -> set[Path]:
    """Return the folders of the attacked runs if the runs compare rules or attacks, whose harm the table shows."""
    if len({repr((run.config.get("aggregation"), run.config.get("byzantine"))) for run in runs}) < 2:
        return set()
    with_attackers = [run for run in runs if get(run.config, "byzantine.clients")]
    return {run.folder for run in with_attackers if get(run.config, "byzantine.attack.name") != "none"}


def describe_warnings(runs: Sequence[Run], chosen: Sequence[Run] | None = None) -> tuple[WarningNote, ...]:
    """Return the warnings about the study of these runs, then each of their `warning_groups` once."""
    groups = warning_groups(runs, chosen)
    of_studies = dict.fromkeys(warning for run in runs for warning in run.study_warnings if warning not in groups)
    return (*map(WarningNote, of_studies), *(group.describe(len(runs)) for group in groups.values()))
