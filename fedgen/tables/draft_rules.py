"""Collects the relations between the columns of a table for a draft schema.

A derived column follows from others, by a lookup or a formula. Rules constrain the remaining columns. `keys` are the
entries that the draft has for a column, such as its type and range.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from fedgen.tables.computed_columns import type_of
from fedgen.tables.draft_columns import ColumnFacts, Keys
from fedgen.tables.draft_dependencies import find_dependencies
from fedgen.tables.draft_formulas import FormulaColumn, formulas, never_negative
from fedgen.tables.draft_implications import SuggestedRule, find_implications
from fedgen.tables.draft_levels import CATEGORICAL_TYPES, Levels, split_at_zero, split_by_value
from fedgen.tables.draft_orderings import find_orderings
from fedgen.tables.formulas import Formula
from fedgen.tables.rules import Condition, Implication
from fedgen.tables.schema import Column


@dataclass(frozen=True)
class Relations:
    """The relations between the columns of a table.

    Attributes:
        derived: Column -> the keys that derive it from others.
        approximate: Column -> a formula that holds only approximately.
        rules: The rules that the rows obey.
    """

    derived: Mapping[str, Keys]
    approximate: Mapping[str, Formula]
    rules: list[SuggestedRule]


def find_relations(facts: Mapping[str, ColumnFacts], keys: Mapping[str, Keys]) -> Relations:
    """Find the relations among these columns. The label is not among them, because models learn it."""
    # 1. Columns that a categorical column determines.
    levels: dict[str, Levels] = {}
    for name in facts:
        column_levels = split_by_value(facts[name], keys[name])
        if column_levels is not None:
            levels[name] = column_levels
    categorical = [name for name in levels if keys[name]["type"] in CATEGORICAL_TYPES]
    derived: dict[str, Keys] = {}
    for name, dependency in find_dependencies(levels, categorical).items():
        derived[name] = {"from": dependency.source, "cells": _convert_integer_cells(dependency.lookup)}

    # 2. Numeric columns that a formula gives.
    numeric_names = [name for name in facts if name not in derived and "range" in keys[name]]
    numeric = {name: FormulaColumn.of(facts[name], keys[name]) for name in numeric_names}
    exact_formulas, approximate_formulas = formulas(list(numeric.values()))
    for name, formula in exact_formulas.items():
        derived[name] = _build_formula_keys(name, formula, keys, numeric)

    # 3. Rules among the other columns.
    independent = [name for name in facts if name not in derived]
    orderings = find_orderings([column for name, column in numeric.items() if name in independent])
    compared_levels = [levels[name] for name in independent if name in categorical]
    for name in independent:
        zero_levels = split_at_zero(facts[name], keys[name])
        if zero_levels is not None:
            compared_levels.append(zero_levels)
    implications = find_implications(compared_levels)

    # 4. An ordering makes some other relations needless.
    ordered_pairs = {frozenset(ordering.rule.columns) for ordering in orderings}
    sign_rules = []
    for name, formula in exact_formulas.items():
        is_ordered_difference = frozenset(formula.columns) in ordered_pairs  # which cannot be negative anyway
        column = numeric[name]
        if column.kind == "number" and not is_ordered_difference and never_negative(formula, column, numeric):
            rule = Implication((Condition(name, ">=", values=(0.0,)),))
            sign_rules.append(SuggestedRule(rule, rows=int((~np.isnan(column.values)).sum())))
    approximate = {}
    for name, formula in approximate_formulas.items():
        is_ordered = any(name in pair for pair in ordered_pairs)
        if not is_ordered or (numeric[name].is_amount and formula.multiplies):
            approximate[name] = formula
    return Relations(derived=derived, approximate=approximate, rules=[*sign_rules, *orderings, *implications])


def _build_formula_keys(
    name: str, formula: Formula, keys: Mapping[str, Keys], numeric: Mapping[str, FormulaColumn]
) -> Keys:
    """Return the keys of a formula column, with its type and decimals unless the formula implies them."""
    own_keys = keys[name]
    source_keys = [keys[source] for source in formula.columns]
    columns = {}
    for source, column in numeric.items():
        decimals = 0 if keys[source]["type"] == "date" else 1
        columns[source] = Column(source, "feature", column.kind, unit=column.unit, decimals=decimals)
    base_type = "number" if own_keys["type"] == "whole number" else own_keys["type"]

    result: dict[str, object] = {}
    if type_of(formula, columns) != base_type:
        result["type"] = own_keys["type"]
    result["from"] = str(formula)
    if base_type == "number":
        # Times have decimals of their own.
        uses_times = any(each["type"] in ("time", "time span") for each in source_keys)
        implied_decimals = max(int(str(each.get("decimals", 0))) for each in source_keys)
        if uses_times or own_keys.get("decimals", 0) != implied_decimals:
            result["decimals"] = own_keys.get("decimals", 0)
    if "unit" in own_keys:
        result["unit"] = own_keys["unit"]
    return result


def _convert_integer_cells(lookup: Mapping[str, str]) -> dict[str, str | int]:
    """If all values of a lookup are integers, convert and sort them, so that TOML writes them without quotes."""
    if not all(value.isdecimal() and str(int(value)) == value for value in lookup.values()):
        return dict(lookup)
    return {cell: int(lookup[cell]) for cell in sorted(lookup, key=lambda cell: int(lookup[cell]))}
