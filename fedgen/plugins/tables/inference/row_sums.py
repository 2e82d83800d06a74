"""Tests whether the numbers of a row are the sums of other rows."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.files.delimited import NUMERIC
from fedgen.files.numerals import DIGIT, Numerals
from fedgen.files.table import CellTable
from fedgen.plugins.tables.columns import are_plain, most_decimals
from fedgen.plugins.tables.schema import MISSING

MAX_SUMMARIES = 4
"""The maximum number of summary rows below a table, such as sums, means and extremes."""

MIN_SUMMED_ROWS = 3
"""The minimum number of summed rows to rule out a coincidence."""

PROBE_ROWS = 1000
"""The number of rows that suffice to show that most columns have no sums."""

NEAR = 0.1
"""The relative error of a total that is out of date."""

MIN_TOTAL_RATIO = 4
"""The minimum ratio of such a total to its largest part."""


def adds_up(table: CellTable, row: int, above: Sequence[int]) -> int | None:
    """Count a row's cells that are sums of several rows above, or return None if it has data of its own.

    The row may also hold means, counts, and texts that either all or none of the rows above share.
    """
    filled = [cells for cells in table.columns.values() if not is_absent(cells[row])]
    if not len(above) or not any(NUMERIC.match(cells[row]) for cells in filled):
        return None
    if len(above) > PROBE_ROWS:  # a quick test on the nearest rows rules out most candidates
        filled.sort(key=lambda cells: bool(NUMERIC.match(cells[row])))  # texts first, as they usually decide
        near = above[-PROBE_ROWS:]
        may_be_sums = (_may_be_sum(amounts) for cells in filled for amounts in _amounts_with(cells, row, near))
        if not any(may_be_sums):
            return None
    sums = 0
    for cells in filled:
        is_sum = evidence_of_sum(cells, row, above)
        if is_sum is None:
            return None
        sums += is_sum
    return sums


def evidence_of_sum(cells: Sequence[str], row: int, above: Sequence[int]) -> int | None:
    """Return 1 if a cell sums several rows above, 0 if it is otherwise a summary, such as a mean, or else None."""
    by_mark = _amounts_with(cells, row, above) if DIGIT.search(cells[row]) else []
    by_mark = [amounts for amounts in by_mark if amounts.values[0] == amounts.values[0]]
    for amounts in by_mark:
        total, known = amounts.values[0], amounts.values[1:]
        known = known[~np.isnan(known)]
        if len(known) and amounts.are_sums(total, known.sum(), np.array(len(known))):
            return int((known != 0).sum() > 1)
        if len(known) > 1 and (total == len(above) or np.isclose(known.mean(), total, rtol=0.01)):
            return 0
    if by_mark:
        return None
    differs = cells[row] != cells[above[0]]
    return 0 if all((cells[other] != cells[row]) == differs for other in above) else None


def is_near_sum(cells: Sequence[str], row: int, others: Sequence[int]) -> bool:
    """Whether a cell is about the sum of those in other rows, and far larger than each of them."""
    for rows in (others[:PROBE_ROWS], others):  # a few rows show quickly that it is not
        by_mark = [(each.values[0], np.nan_to_num(each.values[1:])) for each in _amounts_with(cells, row, rows)]
        large = [(total, parts) for total, parts in by_mark if abs(total) > MIN_TOTAL_RATIO * np.abs(parts).max()]
        if not large:
            return False
    return any(np.isclose(total, parts.sum(), rtol=NEAR) for total, parts in large)


def _may_be_sum(amounts: Amounts) -> bool:
    """Return whether the first number may be a sum that includes the others."""
    total, known = amounts.values[0], amounts.values[1:]
    return bool(np.nanmin(known, initial=0) < 0 or np.nansum(known) <= total * 1.01)


def is_absent(cell: str) -> bool:
    return cell.lower() in MISSING


@dataclass(frozen=True)
class Amounts:
    """A column's values[s], with NaN for other cells, and the unit of their last digit."""

    values: NDArray[np.float64]
    step: float

    def are_sums(self, totals: Array, sums: Array | float, counts: Array | int) -> NDArray[np.bool_]:
        """Return whether totals equal sums of `counts` numbers, up to the accumulated rounding."""
        tolerance = 0.02 if self.step < 1 else 0.001
        rounding = np.minimum(self.step * np.sqrt(counts), tolerance * np.abs(totals))
        return np.asarray(np.abs(totals - sums) <= np.maximum(rounding, 1e-6 * np.abs(totals)))


def _amounts_with(cells: Sequence[str], row: int, above: Sequence[int]) -> list[Amounts]:
    """Return the amounts of a row, followed by those of the rows above."""
    return amounts_of([cells[row], *map(cells.__getitem__, above)])


def amounts_of(cells: Sequence[str]) -> list[Amounts]:
    """Parse a column under each possible decimal mark, or return [] if it is not numeric."""
    if cells and are_plain(cells):
        return [Amounts(np.fromiter(map(float, cells), np.float64, len(cells)), 10.0 ** -most_decimals(cells))]
    numeric = [*filter(DIGIT.search, dict.fromkeys(cells))]
    if not any(map(NUMERIC.match, numeric)):
        return []
    if are_plain(numeric):
        readings: Iterable[Mapping[str, str]] = [dict(zip(numeric, numeric, strict=True))]
    else:
        numerals = Numerals.of(numeric)
        readings = numerals.readings.values() if numerals else ()
    return [
        Amounts(
            np.fromiter(map(float, map(read.get, cells, repeat("nan"))), np.float64, len(cells)),
            10.0 ** -most_decimals(read.values()),
        )
        for read in readings
    ]
