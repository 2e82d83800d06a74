"""Discovers formulas between numeric columns, such as `total = quantity * price` or `age = 2024 - birth_year`."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from fedgen.plugins.tables.columns import kind_of
from fedgen.plugins.tables.dates import SINCE
from fedgen.plugins.tables.drafting.column_types import ColumnFacts, Keys
from fedgen.plugins.tables.formulas import Formula, Powers
from fedgen.plugins.tables.schema import Column

Numbers = NDArray[np.float64]

MIN_ROWS = 20
"""The minimum number of rows in which a relation must hold."""

TAIL = 0.01
"""The fraction of rows on each side that the spread ignores."""


@dataclass(frozen=True, eq=False)
class FormulaColumn:
    """A column's values[s] in the units of formulas (days for dates and durations), with NaN where missing.

    `step` is their resolution, and `rounded` is set if they may have had more digits.
    """

    column: str
    values: Numbers
    step: float = 1.0
    rounded: bool = False
    kind: str = "number"
    unit: str = ""

    @classmethod
    def of(cls, facts: ColumnFacts, keys: Keys) -> FormulaColumn:
        kind = facts.kind or "number"
        decimals = 0 if keys["type"] in ("whole number", "date") else keys.get("decimals", 1)
        assert isinstance(decimals, int)
        column = Column(facts.name, "feature", kind, unit=facts.unit, decimals=decimals)
        scale = kind_of(kind, facts.name).formula_scale(column)
        values = facts.cells.numbers[facts.cells.codes] * scale
        step = kind_of(kind, facts.name).step(column) or 1.0
        return cls(facts.name, values, step * scale, kind == "number" and decimals > 0, kind, facts.unit)

    @property
    def is_date(self) -> bool:
        """Whether the values are days since 2000, to which only days can be added."""
        return self.unit == SINCE

    @cached_property
    def is_amount(self) -> bool:
        """Whether the values are never negative, and mostly positive."""
        known = self.values[~np.isnan(self.values)]
        return (
            self.kind == "number" and len(known) >= MIN_ROWS and bool(known.min() >= 0) and bool(np.median(known) > 0)
        )

    @cached_property
    def spread(self) -> float:
        """The range of the values without their tails."""
        return spread_of(self.values)

    @cached_property
    def direction(self) -> Numbers:
        return direction_of(self.values)


def direction_of(values: Numbers) -> Numbers:
    """Return the centred values as a unit vector, with 0 where missing."""
    if np.isnan(values).all():
        return np.zeros(len(values))
    centred = np.nan_to_num(values - np.nanmean(values))
    return np.asarray(centred / max(float(np.linalg.norm(centred)), 1e-300))


def spread_of(values: Numbers) -> float:
    known = values[~np.isnan(values)]
    return float(np.subtract(*np.quantile(known, [1 - TAIL, TAIL]))) if len(known) else 0.0


SAMPLE_SIZE = 2_000
"""The number of rows on which formulas are searched, before they are checked on all."""

MAX_TERMS = 5
"""The maximum number of terms of a formula, besides a constant."""

MAX_NEAR_TERMS = 2
"""The maximum number of terms of an approximate formula."""

MAX_FACTORS = 3
"""The maximum number of columns in a product."""

MAX_PRODUCT_COLUMNS = 20
"""The number of columns up to which all pairwise products are tried."""

DIGITS = 4
"""The maximum number of decimals of a coefficient."""

MIN_SPREAD = 4
"""The minimum spread of a column, in steps, for a formula not to be a coincidence."""

MAX_RESIDUAL = 0.1
"""The largest residual spread of an approximate formula, as a fraction of the column's spread."""

MIN_CORRELATION = 0.99
"""The minimum correlation at which one column may be a linear function of another."""

ROUNDING = 0.05
"""The largest error from the rounding of other columns, as a fraction of the column's spread."""

GRID_TOLERANCE = 0.02
"""The tolerance for lying on the grid, as a fraction of a step."""


def find_formulas(columns: Sequence[FormulaColumn]) -> tuple[dict[str, Formula], dict[str, Formula]]:
    """Return {column: formula} of the relations that hold in all rows up to rounding, and of the approximate ones.

    Exact formulas may use columns that are derived themselves.
    """
    rows = max((len(column.values) for column in columns), default=0)
    sampled = [replace(column, values=column.values[:: 1 + rows // SAMPLE_SIZE]) for column in columns]
    computed, near = _search_formulas([column for column in sampled if column.spread])
    by_name = {column.column: column for column in columns}
    broken = {
        name: formula
        for name, formula in computed.items()
        if not _holds(formula, by_name[name], [by_name[source] for source in formula.columns])
    }
    return {name: formula for name, formula in computed.items() if name not in broken}, near


def never_negative(formula: Formula, column: FormulaColumn, others: Mapping[str, FormulaColumn]) -> bool:
    """Return whether a column is never negative, although its formula often is on shuffled rows."""
    if np.nanmin(column.values) < 0:
        return False
    return int((formula(_roll_columns({name: others[name].values for name in formula.columns})) < 0).sum()) >= MIN_ROWS


def _roll_columns(amounts: Mapping[str, Numbers]) -> dict[str, Numbers]:
    """Rotate each column by another offset, which breaks the link between rows."""
    return {name: np.roll(values, 1 + index * len(values) // 7) for index, (name, values) in enumerate(amounts.items())}


def _search_formulas(columns: Sequence[FormulaColumn]) -> tuple[dict[str, Formula], dict[str, Formula]]:
    """Search for formulas in a sample of rows in which all columns vary."""
    free = [*columns]
    computed: dict[str, Formula] = {}
    for column in [*free]:  # sums first, as a gross amount is a sum of terms that may be products
        before = free[: free.index(column)]
        if (formula := _exact_formula(column, before, factors=1)) is not None:
            computed[column.column] = formula
            free.remove(column)
            continue
        for other in before:  # a net amount may come after the gross one
            if _is_linear_in(column, other) and (formula := _exact_formula(other, [column], factors=1)):
                computed[other.column] = formula
                free.remove(other)
    for only_before in (True, False):
        for column in [*free]:
            others = columns[: columns.index(column)] if only_before else columns
            others = [other for other in others if column.column not in _sources(other.column, computed)]
            if (formula := _exact_formula(column, others, MAX_FACTORS)) is not None:
                computed[column.column] = formula
                free.remove(column)
    close = {column.column: _approximate_formula(column, free[:place]) for place, column in enumerate(free)}
    return computed, {name: formula for name, formula in close.items() if formula}


def _sources(name: str, computed: Mapping[str, Formula]) -> set[str]:
    """Return the column and all that it depends on."""
    further = computed[name].columns if name in computed else ()
    return {name}.union(*(_sources(source, computed) for source in further))


def _exact_formula(column: FormulaColumn, others: Sequence[FormulaColumn], factors: int) -> Formula | None:
    """Find a formula that holds in all rows, with up to `factors` columns per term."""
    if column.spread < MIN_SPREAD * column.step:
        return None
    known = ~np.isnan(column.values)
    others = [other for other in others if not np.isnan(other.values[known]).any()]
    for terms, fitted in _matching_pursuit(column, others, factors):
        for formula in _round_formulas(terms, fitted):
            if _holds(formula, column, others):
                return formula
    return None


def _approximate_formula(column: FormulaColumn, others: Sequence[FormulaColumn]) -> Formula | None:
    """Find a formula that approximates the column with a small relative or absolute error."""
    if column.spread < MIN_SPREAD * column.step:
        return None
    as_product = _best_product(column, others)
    as_sum = _best_sum(column, others)
    residual, formula = min(as_product, as_sum, key=lambda each: each[0])
    return formula if residual <= MAX_RESIDUAL else None


def _best_product(column: FormulaColumn, others: Sequence[FormulaColumn]) -> tuple[float, Formula | None]:
    """Return the relative residual spread of the logarithms, and the product that minimises it."""
    amounts = [other for other in others if other.is_amount]
    if not column.is_amount or not amounts:
        return np.inf, None
    terms = _terms(amounts, products=len(amounts) <= MAX_PRODUCT_COLUMNS)
    spread = spread_of(_logarithms(column.values))
    residuals = {powers: spread_of(_logarithms(column.values / _positive(values))) for powers, values in terms.items()}
    best = min(residuals, key=residuals.__getitem__)
    return residuals[best] / spread if spread else np.inf, Formula(((best, 1.0),))


def _best_sum(column: FormulaColumn, others: Sequence[FormulaColumn]) -> tuple[float, Formula | None]:
    """Return the relative residual spread, and a short sum that nearly minimises it."""
    amounts = {other.column: other.values for other in others}
    nearest: tuple[float, Formula | None] = np.inf, None
    for terms, fitted in _matching_pursuit(column, others, factors=2):
        if len(terms) > MAX_NEAR_TERMS:
            break
        spreads = {formula: spread_of(column.values - formula(amounts)) for formula in _round_formulas(terms, fitted)}
        best = min(spreads.values(), default=np.inf)
        if best < nearest[0] * column.spread / 2:
            shortest = next(formula for formula, spread in spreads.items() if spread <= 1.1 * best)
            nearest = best / column.spread, shortest
    return nearest


def _positive(values: Numbers) -> Numbers:
    return np.where(values > 0, values, np.nan)


def _logarithms(values: Numbers) -> Numbers:
    return np.asarray(np.log(_positive(values)))


def _terms(columns: Sequence[FormulaColumn], products: bool) -> dict[Powers, Numbers]:
    terms: dict[Powers, Numbers] = {((column.column, 1),): column.values for column in columns}
    if products:
        terms |= {_times(((a.column, 1),), b.column): a.values * b.values for a in columns for b in columns}
    return terms


def _matching_pursuit(
    column: FormulaColumn, others: Sequence[FormulaColumn], factors: int
) -> Iterator[tuple[list[Powers], Numbers]]:
    """Yield (terms, fitted coefficients and constant), greedily adding the term that best fits the residual.

    Candidates are columns and, up to `factors` columns, products with a chosen term, or all pairs if columns are few.
    Source: Y. Pati et al., Orthogonal matching pursuit, Asilomar 1993.
    """
    # `known` has the values of each candidate term, and `directions` the same as centred unit vectors. Dates are never
    # multiplied.
    plain = [other for other in others if not other.is_date]
    known = _terms(others, products=False) | _terms(plain, products=factors > 1 and len(plain) <= MAX_PRODUCT_COLUMNS)
    directions: dict[Powers, Numbers] = {((other.column, 1),): other.direction for other in others}
    directions |= {powers: direction_of(values) for powers, values in known.items() if powers not in directions}

    chosen: list[Powers] = []
    residual = column.values
    for _ in range(MAX_TERMS):
        # 1. Choose the term that correlates most with the residual.
        candidates = [powers for powers in known if powers not in chosen]
        if not candidates:
            return
        correlations = np.abs(np.stack([directions[powers] for powers in candidates]) @ np.nan_to_num(residual))
        newest = candidates[int(correlations.argmax())]
        chosen = [*chosen, newest]

        # 2. Fit all chosen terms again, on the rows in which nothing is missing.
        table = np.stack([column.values, *(known[powers] for powers in chosen)], 1)
        rows = np.flatnonzero(~np.isnan(table).any(1))
        if len(rows) < MIN_ROWS:
            return
        fitted = _fit(table[rows])
        yield chosen, fitted
        residual = column.values - table[:, 1:] @ fitted[:-1] - fitted[-1]

        # 3. The products of the new term with each column become candidates too.
        degree = sum(power for _, power in newest)
        has_no_dates = {name for name, _ in newest} <= {other.column for other in plain}
        if degree < factors and has_no_dates:
            products = {_times(newest, other.column): known[newest] * other.values for other in plain}
            known |= products
            directions |= {powers: direction_of(values) for powers, values in products.items()}


def _times(powers: Powers, column: str) -> Powers:
    """Multiply a term by a column, with sorted names so that each product has one key."""
    own = dict(powers)
    return tuple(sorted({**own, column: own.get(column, 0) + 1}.items()))


def _fit(table: Numbers) -> Numbers:
    """Regress the first column of table[s, c] on the others and, last, on a constant."""
    design = np.column_stack([table[:, 1:], np.ones(len(table))])
    scale = np.abs(design).max(0)
    scale[scale == 0] = 1
    return np.asarray(np.linalg.lstsq(design / scale, table[:, 0], rcond=None)[0] / scale)


def _is_linear_in(column: FormulaColumn, other: FormulaColumn) -> bool:
    """Return whether two columns may be the same in different units."""
    return abs(float(column.direction @ other.direction)) >= MIN_CORRELATION


def _round_formulas(terms: Sequence[Powers], fitted: Numbers) -> Iterator[Formula]:
    """Yield the formula with its fitted coefficients rounded to more and more digits."""
    for digits in range(DIGITS + 1):
        *factors, constant = fitted.round(digits).tolist()
        parts = [(powers, factor) for powers, factor in zip(terms, factors, strict=True) if factor]
        if parts:
            yield Formula((*parts, *([((), constant)] if constant else [])))


def _holds(formula: Formula, column: FormulaColumn, others: Sequence[FormulaColumn]) -> bool:
    """Return whether a formula gives the column in all rows up to rounding, and is missing in the same rows."""
    amounts = {other.column: other.values for other in others if other.column in formula.columns}
    values = formula(amounts)
    known = ~np.isnan(column.values)
    if known.sum() < MIN_ROWS or (np.isnan(values) == known).any():
        return False
    allowed = np.full(len(values), column.step / 2)
    for other in others:
        if other.rounded and other.column in amounts:
            moved = formula({**amounts, other.column: other.values + other.step / 2})
            allowed += np.abs(moved - values)
    if np.median(allowed[known]) > max(column.step, ROUNDING * column.spread):
        return False
    wrong = np.abs(values - column.values)[known] > (allowed * 1.001 + 1e-9 * np.abs(values))[known]
    return not wrong.any() and _explains_grid(formula, values, column, amounts)


def _explains_grid(formula: Formula, values: Numbers, column: FormulaColumn, amounts: Mapping[str, Numbers]) -> bool:
    """Return whether the formula's values on shuffled rows are as close to the column's grid as the real ones.

    Otherwise it misses a constraint, such as a quotient that is always an integer. A formula that always falls halfway
    between two grid points is rejected too.
    """
    steps = [each / column.step for each in (formula(_roll_columns(amounts)), values)]
    shuffled_error, real_error = (float(np.nanmean(np.abs(each - each.round()))) for each in steps)
    return shuffled_error <= 2 * real_error + GRID_TOLERANCE and real_error < 0.5 - GRID_TOLERANCE
