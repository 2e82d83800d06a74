"""Collects the relations between the columns of a table for a draft schema.

A derived column follows from others, by a lookup or a formula. Rules constrain the remaining columns. A column's
settings (`Keys`) are the entries that the draft has for it, such as its type and range.

Examples are the lookup from postcode to town, the formula `quantity * price`, the ordering `start <= end`, and the
implication `when ward = "kidney" then age >= 18`. Lookups and implications compare the *levels* of columns: their
categories or few distinct numbers, or whether a number is zero.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import cast

import numpy as np

from fedgen.plugins.tables.declared.computed_columns import type_of
from fedgen.plugins.tables.drafting.column_types import ColumnFacts, Keys
from fedgen.plugins.tables.drafting.dependencies import find_dependencies
from fedgen.plugins.tables.drafting.find_formulas import FormulaColumn, find_formulas, never_negative
from fedgen.plugins.tables.drafting.implications import SuggestedRule, find_implications
from fedgen.plugins.tables.drafting.levels import CATEGORICAL_TYPES, Levels, split_at_zero, split_by_value
from fedgen.plugins.tables.drafting.orderings import find_orderings
from fedgen.plugins.tables.formulas import Formula
from fedgen.plugins.tables.rules import Condition, Implication
from fedgen.plugins.tables.schema import Column


@dataclass(frozen=True)
class Relations:
    """The relations between the columns of a table.

    Attributes:
        derived: Column -> the settings that derive it from others.
        approximate: Column -> a formula that holds only approximately.
        rules: The rules that the rows obey.
    """

    derived: Mapping[str, Keys]
    approximate: Mapping[str, Formula]
    rules: list[SuggestedRule]


def find_relations(facts: Mapping[str, ColumnFacts], settings: Mapping[str, Keys]) -> Relations:
    """Find the relations among these columns. The label is not among them, because models learn it."""
    # 1. Columns that a categorical column determines.
    levels: dict[str, Levels] = {}
    for name in facts:
        column_levels = split_by_value(facts[name], settings[name])
        if column_levels is not None:
            levels[name] = column_levels
    categorical = [name for name in levels if settings[name]["type"] in CATEGORICAL_TYPES]
    derived: dict[str, Keys] = {}
    for name, dependency in find_dependencies(levels, categorical).items():
        derived[name] = {"from": dependency.source, "cells": _convert_integer_cells(dependency.lookup)}

    # 2. Numeric columns that a formula gives.
    numeric_names = [name for name in facts if name not in derived and _is_numeric(settings[name])]
    numeric = {name: FormulaColumn.of(facts[name], settings[name]) for name in numeric_names}
    exact_formulas, approximate_formulas = find_formulas(list(numeric.values()))
    for name, formula in exact_formulas.items():
        derived[name] = _build_formula_settings(name, formula, settings, numeric)

    # 3. Rules among the other columns.
    independent = [name for name in facts if name not in derived]
    orderings = find_orderings([column for name, column in numeric.items() if name in independent])
    compared_levels = [levels[name] for name in independent if name in categorical]
    for name in independent:
        zero_levels = split_at_zero(facts[name], settings[name])
        if zero_levels is not None:
            compared_levels.append(zero_levels)
    implications = find_implications(compared_levels)

    # 4. An ordering, such as start <= end, makes some other relations needless.
    ordered_pairs = {frozenset(ordering.rule.columns) for ordering in orderings}
    sign_rules = _find_sign_rules(exact_formulas, numeric, ordered_pairs)
    return Relations(
        derived=derived,
        approximate=_drop_redundant_formulas(approximate_formulas, numeric, ordered_pairs),
        rules=[*sign_rules, *orderings, *implications],
    )


def _is_numeric(column_settings: Keys) -> bool:
    """Return whether a column has numbers, dates or times, which are the columns with a range."""
    return "range" in column_settings


def _find_sign_rules(
    formulas: Mapping[str, Formula], numeric: Mapping[str, FormulaColumn], ordered_pairs: set[frozenset[str]]
) -> list[SuggestedRule]:
    """Suggest `column >= 0` for each formula column that is never negative, unless an ordering implies that."""
    rules = []
    for name, formula in formulas.items():
        column = numeric[name]
        is_ordered_difference = frozenset(formula.columns) in ordered_pairs  # such as end - start
        if column.kind == "number" and not is_ordered_difference and never_negative(formula, column, numeric):
            rule = Implication((Condition(name, ">=", values=(0.0,)),))
            filled_rows = int((~np.isnan(column.values)).sum())
            rules.append(SuggestedRule(rule, rows=filled_rows))
    return rules


def _drop_redundant_formulas(
    formulas: Mapping[str, Formula], numeric: Mapping[str, FormulaColumn], ordered_pairs: set[frozenset[str]]
) -> dict[str, Formula]:
    """Drop the approximate formulas of columns that an ordering already ties to another column.

    An amount that is nearly a product, such as quantity * price, keeps its formula, which no ordering can express.
    """
    remaining = {}
    for name, formula in formulas.items():
        is_ordered = any(name in pair for pair in ordered_pairs)
        is_product = numeric[name].is_amount and formula.multiplies
        if is_product or not is_ordered:
            remaining[name] = formula
    return remaining


def _build_formula_settings(
    name: str, formula: Formula, settings: Mapping[str, Keys], numeric: Mapping[str, FormulaColumn]
) -> Keys:
    """Return the settings of a formula column, with its type and decimals unless the formula implies them."""
    own_settings = settings[name]
    base_type = "number" if own_settings["type"] == "whole number" else own_settings["type"]
    result: dict[str, object] = {}
    if _infer_type(formula, settings, numeric) != base_type:
        result["type"] = own_settings["type"]
    result["from"] = str(formula)
    decimals = own_settings.get("decimals", 0)
    if base_type == "number" and decimals != _infer_decimals(formula, settings):
        result["decimals"] = decimals
    if "unit" in own_settings:
        result["unit"] = own_settings["unit"]
    return result


def _infer_type(formula: Formula, settings: Mapping[str, Keys], numeric: Mapping[str, FormulaColumn]) -> str:
    """Return the type that a schema gives to the result of this formula."""
    columns = {}
    for name, column in numeric.items():
        # `type_of` looks at the decimals only to tell a date, which has none, from a date and time.
        decimals = 0 if settings[name]["type"] == "date" else 1
        columns[name] = Column(name, "feature", column.kind, unit=column.unit, decimals=decimals)
    return type_of(formula, columns)


def _infer_decimals(formula: Formula, settings: Mapping[str, Keys]) -> int | None:
    """Return the most decimals of the formula's columns, or None if it uses times, whose decimals are not declared."""
    most_decimals = 0
    for source in formula.columns:
        if settings[source]["type"] in ("time", "time span"):
            return None
        decimals = settings[source].get("decimals", 0)
        most_decimals = max(most_decimals, cast(int, decimals))
    return most_decimals


def _convert_integer_cells(lookup: Mapping[str, str]) -> dict[str, str | int]:
    """If all values of a lookup are integers, convert and sort them, so that TOML writes them without quotes."""
    if not all(value.isdecimal() and str(int(value)) == value for value in lookup.values()):
        return dict(lookup)
    return {cell: int(lookup[cell]) for cell in sorted(lookup, key=lambda cell: int(lookup[cell]))}
