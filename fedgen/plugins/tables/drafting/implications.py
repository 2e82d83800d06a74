"""Finds rules such as `pregnant = "no" if sex = "male"` for a draft schema.

A rule is suggested if all or nearly all rows obey it, although many would break it if its columns were independent.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from fedgen.plugins.tables.drafting.levels import Levels
from fedgen.plugins.tables.rules import Condition, Implication

MIN_EXPECTED_VIOLATIONS = 50.0
"""The number of rows that would have to break a rule if its columns were independent."""

MAX_VIOLATED_FRACTION = 0.002
"""The fraction of rows, and at least one, that may break a rule. The draft then has it only as a comment."""

MAX_ALLOWED_LEVELS = 3
"""The maximum number of levels that a rule allows."""

MAX_COLUMN_LEVELS = 100
MAX_RULES = 20

LevelPair = frozenset[Condition]
"""Two levels of different columns."""


@dataclass(frozen=True)
class SuggestedRule:
    """A rule that applies to `rows` rows, of which `broken` violate it."""

    rule: Implication
    rows: int
    broken: int = 0


@dataclass(frozen=True, kw_only=True)
class Restriction:
    """One level of a column, whose rows have only a few levels of another column.

    Attributes:
        premise: That level.
        allowed: The few levels of the other column.
        forbidden_pairs: The premise with each remaining level.
        rows: The number of rows with the premise.
        violations: The number of those that have a forbidden level.
        expected_violations: That number if the columns were independent.
    """

    premise: Condition
    allowed: tuple[Condition, ...]
    forbidden_pairs: frozenset[LevelPair]
    rows: int
    violations: int
    expected_violations: float


def find_implications(columns: Sequence[Levels]) -> list[SuggestedRule]:
    """Return the strongest rules, and of equivalent ones only the shortest."""
    explained_pairs: set[LevelPair] = set()
    strongest = []
    for group in sorted(_group_restrictions(columns), key=_count_conditions):
        forbidden_pairs = {pair for restriction in group for pair in restriction.forbidden_pairs}
        if not forbidden_pairs <= explained_pairs:
            explained_pairs |= forbidden_pairs
            strongest.append(group)
    strongest.sort(key=lambda group: sum(restriction.expected_violations for restriction in group), reverse=True)
    return [_build_rule(group) for group in strongest[:MAX_RULES]]


def _group_restrictions(columns: Sequence[Levels]) -> list[list[Restriction]]:
    """Group the levels of a column that allow the same levels of another one. Each group can be one rule."""
    columns = [column for column in columns if len(column) <= MAX_COLUMN_LEVELS]
    groups = defaultdict(list)
    for column in columns:
        for other in columns:
            if other is not column:
                for restriction in _find_restrictions(column, other):
                    groups[column.column, restriction.allowed].append(restriction)
    return list(groups.values())


def _find_restrictions(column: Levels, other: Levels) -> Iterator[Restriction]:
    """Yield each level of `column` whose rows have only a few levels of `other`, and not by coincidence."""
    max_allowed = min(MAX_ALLOWED_LEVELS, len(other) - 1)
    for premise, rows, counts in zip(
        column.conditions, column.counts.tolist(), column.cross_tabulate(other), strict=True
    ):
        # Entry i of these arrays is for the rule that allows the i + 1 most frequent levels.
        by_frequency = np.argsort(-counts, kind="stable")
        violations = rows - counts[by_frequency[:max_allowed]].cumsum()
        expected_violations = rows * (1 - other.frequencies[by_frequency[:max_allowed]].cumsum())

        candidates = np.flatnonzero(violations == 0)
        if not len(candidates):
            candidates = np.flatnonzero(violations <= max(1, int(MAX_VIOLATED_FRACTION * rows)))
        if not len(candidates) or expected_violations[candidates[0]] < MIN_EXPECTED_VIOLATIONS:
            continue
        narrowest = candidates[0]
        allowed = sorted(by_frequency[: narrowest + 1].tolist())
        forbidden = by_frequency[narrowest + 1 :].tolist()
        yield Restriction(
            premise=premise,
            allowed=tuple(other.conditions[level] for level in allowed),
            forbidden_pairs=frozenset(frozenset({premise, other.conditions[level]}) for level in forbidden),
            rows=rows,
            violations=int(violations[narrowest]),
            expected_violations=float(expected_violations[narrowest]),
        )


def _count_conditions(group: list[Restriction]) -> int:
    return len(group) + len(group[0].allowed)


def _build_rule(group: list[Restriction]) -> SuggestedRule:
    conclusion = _join_alternatives(group[0].allowed)
    premise = _join_alternatives([restriction.premise for restriction in group])
    return SuggestedRule(
        rule=Implication((conclusion,), (premise,)),
        rows=sum(restriction.rows for restriction in group),
        broken=sum(restriction.violations for restriction in group),
    )


def _join_alternatives(conditions: Sequence[Condition]) -> Condition:
    """Return the disjunction of conditions on one column."""
    if len(conditions) == 1:
        return conditions[0]
    values = tuple(value for condition in conditions for value in condition.values)
    return Condition(conditions[0].column, "=", values=values)
