"""Infers constraints between columns for a draft schema: implications, orderings and dependencies."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedgen.files.categories import parse_yes_no, reading
from fedgen.tables.computed_columns import type_of
from fedgen.tables.draft_columns import ColumnFacts, Keys
from fedgen.tables.draft_formulas import FormulaColumn, formulas, never_negative
from fedgen.tables.formulas import Formula
from fedgen.tables.roles import WORDS
from fedgen.tables.rules import Condition, Implication
from fedgen.tables.schema import Column

MAX_COMPARED_LEVELS = 1_000
"""The maximum number of levels of a column that is compared with others."""

ZEROS = 0.05
"""The minimum fraction of rows per level for a numeric column to be split into zero and non-zero."""


@dataclass(frozen=True)
class Levels:
    """A discretised column: row s has level codes[s], with its condition, its cell ("" if missing) and its count."""

    column: str
    codes: NDArray[np.int64]
    cells: tuple[str, ...]
    conditions: tuple[Condition, ...]
    counts: NDArray[np.int64]

    @classmethod
    def of(cls, facts: ColumnFacts, cells: Sequence[str], conditions: dict[str, Condition]) -> Levels:
        """Build the levels, given the level's cell for each distinct cell of the file."""
        places = {cell: place for place, cell in enumerate(conditions)}
        codes = np.fromiter(map(places.__getitem__, cells), np.int64, len(cells))[facts.cells.codes]
        counts = np.bincount(codes, minlength=len(places))
        return cls(facts.name, codes, tuple(conditions), tuple(conditions.values()), counts)


def categories_of(facts: ColumnFacts, keys: Keys) -> Levels | None:
    """Return one level per category, or per distinct number if these are few."""
    if (
        facts.kind
        or len(facts.cells.names) > MAX_COMPARED_LEVELS
        or keys["type"] not in ("category", "yes/no", "number", "whole number")
    ):
        return None
    cells = canonical_cells(facts, keys)
    return Levels.of(facts, cells, {cell: Condition(facts.name, "=", values=(cell,)) for cell in sorted({*cells})})


def zeros_of(facts: ColumnFacts, keys: Keys) -> Levels | None:
    """Return the levels zero, non-zero and missing for numbers that are often 0 or missing."""
    if keys["type"] not in ("number", "whole number"):
        return None
    numbers = facts.cells.numbers
    if (numbers == 0).any() + np.isnan(numbers).any() == 0:
        return None
    cells = np.select([np.isnan(numbers), numbers == 0], ["", "0"], "1").tolist()
    signs = {"0": Condition(facts.name, "=", values=(0.0,)), "1": Condition(facts.name, "!=", values=(0.0,))}
    signs |= {"": Condition(facts.name, "=", values=("",))}
    levels = Levels.of(facts, cells, {cell: sign for cell, sign in signs.items() if cell in cells})
    return levels if len(levels.cells) > 1 and levels.counts.min() >= ZEROS * facts.cells.rows else None


def canonical_cells(facts: ColumnFacts, keys: Keys) -> list[str]:
    """Return each distinct cell as a data set with these keys would spell it."""
    is_missing = facts.cells.missing.tolist()
    names = facts.cells.names
    if keys["type"] not in ("category", "yes/no"):
        return ["" if missing else name for name, missing in zip(names, is_missing, strict=True)]
    categories = keys.get("categories", ["no", "yes"])
    assert isinstance(categories, list)
    if keys["type"] == "yes/no":
        return [categories[bool(parse_yes_no(name))] for name in names]
    known = {reading(category): category for category in categories}
    absent = {name for name, missing in zip(names, is_missing, strict=True) if missing}
    missing_category = next((category for category in categories if category in absent), "")
    only_category = str(categories[0])  # the category may be "7 kg" where the parsed cell is 7
    return [missing_category if name in absent else known.get(reading(name), only_category) for name in names]


MIN_BROKEN_AT_RANDOM = 50.0
"""The minimum number of rows that would violate a rule if its columns were independent."""

MAX_ALLOWED_VALUES = 3
"""The maximum number of values that a rule allows."""

MAX_RULE_LEVELS = 100

MAX_RULES = 20

MAX_VIOLATIONS = 0.002
"""The fraction of rows, and at least one, that may violate a rule that is only suggested."""


@dataclass(frozen=True)
class SuggestedRule:
    """A rule that applies to `rows` rows, of which `broken` violate it. Many shuffled rows would violate it."""

    rule: Implication
    rows: int
    broken: int = 0


@dataclass(frozen=True)
class Case:
    """A level that allows few levels of another column. `chance` is the expected violations under independence."""

    when: Condition
    then: tuple[Condition, ...]
    chance: float
    rows: int
    broken: int
    forbidden: frozenset[frozenset[Condition]]


def find_implications(columns: Sequence[Levels]) -> list[SuggestedRule]:
    """Return the strongest implications that all or nearly all rows obey, the shortest among equivalent ones."""
    columns = [column for column in columns if len(column.cells) <= MAX_RULE_LEVELS]
    merged: dict[tuple[str, tuple[Condition, ...]], list[Case]] = defaultdict(list)
    for column in columns:
        for other in columns:
            if other is not column:
                for case in _implications_between(column, other):
                    merged[column.column, case.then].append(case)
    covered_pairs = set[frozenset[Condition]]()
    scored_rules = []
    for (_, then), cases in sorted(merged.items(), key=lambda item: len(item[0][1]) + len(item[1])):
        forbidden = frozenset[frozenset[Condition]]().union(*(case.forbidden for case in cases))
        if not forbidden <= covered_pairs:
            covered_pairs |= forbidden
            rule = Implication((any_condition(then),), (any_condition([case.when for case in cases]),))
            suggestion = SuggestedRule(rule, sum(case.rows for case in cases), sum(case.broken for case in cases))
            scored_rules.append((sum(case.chance for case in cases), suggestion))
    scored_rules.sort(key=lambda pair: -pair[0])
    return [rule for _, rule in scored_rules[:MAX_RULES]]


def _implications_between(column: Levels, other: Levels) -> Iterator[Case]:
    """Yield each level of `column` whose rows have only a few levels of `other`, and not by coincidence."""
    width = len(other.cells)
    pairs = np.bincount(column.codes * width + other.codes, minlength=len(column.cells) * width).reshape(-1, width)
    frequencies = other.counts / len(other.codes)
    max_levels = min(MAX_ALLOWED_VALUES, width - 1)
    for index, rows in enumerate(column.counts.tolist()):
        by_frequency = np.argsort(-pairs[index], kind="stable")
        violations = rows - pairs[index][by_frequency[:max_levels]].cumsum()
        expected_violations = rows * (1 - frequencies[by_frequency[:max_levels]].cumsum())
        tolerances = [count for count in (0, max(1, int(MAX_VIOLATIONS * rows))) if (violations <= count).any()]
        if not tolerances:
            continue
        last = int((violations <= tolerances[0]).argmax())
        if expected_violations[last] >= MIN_BROKEN_AT_RANDOM:
            when = column.conditions[index]
            yield Case(
                when,
                tuple(other.conditions[level] for level in sorted(by_frequency[: last + 1].tolist())),
                float(expected_violations[last]),
                rows,
                int(violations[last]),
                frozenset(frozenset({when, other.conditions[level]}) for level in by_frequency[last + 1 :].tolist()),
            )


def any_condition(conditions: Sequence[Condition]) -> Condition:
    """Return the disjunction of conditions on one column."""
    if len(conditions) == 1:
        return conditions[0]
    return Condition(conditions[0].column, "=", values=tuple(value for each in conditions for value in each.values))


MIN_DIFFERING_AT_RANDOM = 20.0
"""The minimum number of rows that would violate a dependency if its columns were independent."""


def find_dependencies(columns: Mapping[str, Levels], sources: Collection[str]) -> dict[str, tuple[str, dict[str, str]]]:
    """Find functional dependencies on the `sources`, as {column: (source, {source cell: cell})}.

    Of two columns that determine each other, the later one is derived, or the one that is not a source.
    """
    follows: dict[str, dict[str, dict[str, str]]] = {}
    order = [*columns]
    for source in sources:
        for name, column in columns.items():
            if name == source or len(column.cells) < 2 or len(column.cells) > len(columns[source].cells):
                continue
            cells = _lookup_if_determined(columns[source], column)
            is_mutual = len(column.cells) == len(columns[source].cells) and name in sources
            if cells and not (is_mutual and order.index(name) < order.index(source)):
                follows.setdefault(name, {})[source] = cells
    derivations = {}
    for name, known in follows.items():
        free = [source for source in known if source not in follows]
        if free:
            source = min(free, key=lambda each: len(columns[each].cells))
            derivations[name] = source, known[source]
    return derivations


def _lookup_if_determined(source: Levels, column: Levels) -> dict[str, str] | None:
    """Return {source cell: cell} if the source determines the column, and not by coincidence."""
    width = len(column.cells)
    if len(source.cells) * width > max(1_000_000, 10 * len(source.codes)):
        return None
    pairs = np.bincount(source.codes * width + column.codes, minlength=len(source.cells) * width).reshape(-1, width)
    if ((pairs > 0).sum(1) > 1).any():
        return None
    column_levels = pairs.argmax(1)
    share = column.counts / len(column.codes)
    if float(((source.counts - 1).clip(0) * (1 - share[column_levels])).sum()) < MIN_DIFFERING_AT_RANDOM:
        return None
    return {cell: column.cells[place] for cell, place in zip(source.cells, column_levels.tolist(), strict=True)}


MIN_SWAPPED_AT_RANDOM = 20
"""The minimum number of shuffled rows that would violate an ordering."""

SHARE_AT_RANDOM = 0.1
"""The minimum fraction of such rows, for numbers whose names do not suggest an order."""

ENDS = {"min", "max", "minimum", "maximum", "low", "high", "lower", "upper", "lowest", "highest", "least", "most"}
ENDS |= {"start", "end", "begin", "stop", "first", "last", "from", "to", "until", "old", "new", "before", "after"}
ENDS |= {"von", "bis", "beginn", "ende", "anfang", "unten", "oben"}
"""The words by which the names of the two ends of a range differ."""


def range_of(name: str) -> str:
    """Return a column's name without words such as "min" and "max", or "" if it has none.

    >>> range_of("price_min"), range_of("price_max"), range_of("price")
    ('price', 'price', '')
    """
    words = [word.lower() for word in WORDS.findall(name)]
    rest = [word for word in words if word not in ENDS]
    return " ".join(rest) if len(rest) < len(words) else ""


def find_orderings(columns: Sequence[FormulaColumn]) -> list[SuggestedRule]:
    """Find rules a <= b that hold in all rows, not just by disjoint ranges, and a = b where a may be missing."""
    below = dict(_ordered_pairs(columns))
    missing = {column.column: int(np.isnan(column.values).sum()) for column in columns}
    rules = []
    for (low, high), rows in below.items():
        same = (high, low) in below
        if (same and missing[low] <= missing[high]) or any(
            (low, between) in below and (between, high) in below for between in missing if not missing[between]
        ):
            continue
        rules.append(SuggestedRule(Implication((Condition(low, "=" if same else "<=", other=high),)), rows))
    return rules


def _ordered_pairs(columns: Sequence[FormulaColumn]) -> Iterator[tuple[tuple[str, str], int]]:
    """Yield ((a, b), rows compared) if a <= b in all rows, but not in enough shuffled rows."""
    for first in columns:
        for second in columns:
            if first is second or (first.kind, first.unit) != (second.kind, second.unit):
                continue
            known = ~np.isnan(first.values) & ~np.isnan(second.values)
            low = first.values[known]
            high = second.values[known]
            if not len(low) or (low > high).any():
                continue
            at_random = (low > np.roll(high, len(high) // 2)).sum()
            ranges = [range_of(column.column) for column in (first, second)]
            expected = first.kind != "number" or ranges[0] == ranges[1] != ""
            if at_random >= (
                MIN_SWAPPED_AT_RANDOM if expected else max(MIN_SWAPPED_AT_RANDOM, SHARE_AT_RANDOM * len(low))
            ):
                yield (first.column, second.column), len(low)


@dataclass(frozen=True)
class Relations:
    """The keys of derived columns, the approximate formulas of columns, and the rules among the others."""

    follows: Mapping[str, Keys]
    near: Mapping[str, Formula]
    rules: list[SuggestedRule]


def find_relations(facts: Mapping[str, ColumnFacts], keys: Mapping[str, Keys]) -> Relations:
    """Find the relations among columns. The label is not among them, because models learn it."""
    levels = {name: column for name in facts if (column := categories_of(facts[name], keys[name]))}
    categorical = [name for name in levels if keys[name]["type"] in ("category", "yes/no")]
    follows: dict[str, Keys] = {
        name: {"from": source, "cells": _compact_cells(cells)}
        for name, (source, cells) in find_dependencies(levels, categorical).items()
    }
    numeric = [name for name in facts if name not in follows and "range" in keys[name]]
    amounts = {name: FormulaColumn.of(facts[name], keys[name]) for name in numeric}
    computed, near = formulas([*amounts.values()])
    follows |= {name: _formula_keys(name, formula, keys, amounts) for name, formula in computed.items()}
    free = [name for name in facts if name not in follows]
    with_levels = [levels[name] for name in free if name in categorical]
    with_levels += [zeros for name in free if (zeros := zeros_of(facts[name], keys[name]))]
    in_order = find_orderings([amounts[name] for name in amounts if name in free])
    compared = {frozenset(order.rule.columns) for order in in_order}  # the difference of such a pair is never negative
    non_negative = [
        SuggestedRule(
            Implication((Condition(name, ">=", values=(0.0,)),)), int((~np.isnan(amounts[name].values)).sum())
        )
        for name, formula in computed.items()
        if amounts[name].kind == "number" and frozenset(formula.columns) not in compared
        if never_negative(formula, amounts[name], amounts)
    ]
    approximate = {
        name: formula
        for name, formula in near.items()
        if not any(name in pair for pair in compared) or (amounts[name].is_amount and formula.multiplies)
    }
    return Relations(follows, approximate, [*non_negative, *in_order, *find_implications(with_levels)])


def _formula_keys(name: str, formula: Formula, keys: Mapping[str, Keys], amounts: Mapping[str, FormulaColumn]) -> Keys:
    """Return the keys of a formula column, with type and decimals unless the formula implies them."""
    columns = {
        source: Column(source, "feature", own.kind, unit=own.unit, decimals=int(keys[source]["type"] != "date"))
        for source, own in amounts.items()
    }
    type = str(keys[name]["type"])
    plain = "number" if type == "whole number" else type
    # times have decimals of their own
    timed = any(keys[source]["type"] in ("time", "time span") for source in formula.columns)
    digits = [keys[source].get("decimals", 0) for source in formula.columns]
    decimals = keys[name].get("decimals", 0)
    return {
        **({} if type_of(formula, columns) == plain else {"type": type}),
        "from": str(formula),
        **(
            {"decimals": decimals}
            if plain == "number" and (timed or decimals != max(map(int, map(str, digits))))
            else {}
        ),
        **({"unit": keys[name]["unit"]} if "unit" in keys[name] else {}),
    }


def _compact_cells(cells: Mapping[str, str]) -> dict[str, str | int]:
    """Convert integer cells to sorted ints, which TOML writes without quotes."""
    if not all(cell.isdecimal() and str(int(cell)) == cell for cell in cells.values()):
        return dict(cells)
    return dict(sorted(((cell, int(own)) for cell, own in cells.items()), key=lambda pair: pair[1]))
