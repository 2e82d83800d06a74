"""Detects unlabelled subtotal rows."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from math import log10
from operator import ne

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.files.table import CellTable
from fedgen.plugins.tables.inference.row_sums import (
    MAX_SUMMARIES,
    MIN_SUMMED_ROWS,
    PROBE_ROWS,
    Amounts,
    adds_up,
    amounts_of,
    evidence_of_sum,
    is_absent,
)
from fedgen.plugins.tables.schema import MISSING

MIN_SUMS = 3
"""The minimum evidence, in matching sums and the empty cells of their rows, to rule out a coincidence."""

MIN_PARTS = 6
"""The minimum number of summed rows if most groups have no subtotal."""

MIN_EVIDENCE = 4.5
"""The value of -log10 p above which a match is not considered a coincidence."""

MAX_PROBABILITY = 0.15
"""A probability that is too large to be evidence."""


@dataclass(frozen=True)
class NumberColumn:
    """A column's numbers under each possible decimal mark. `near` has only the first rows."""

    cells: Sequence[str]

    @cached_property
    def near(self) -> list[Amounts]:
        return amounts_of(self.cells[:PROBE_ROWS])

    @cached_property
    def by_mark(self) -> list[Amounts]:
        return amounts_of(self.cells)


def subtotals(table: CellTable) -> list[int]:
    """Return the subtotal rows. Higher-level subtotals are found once these have been removed."""
    columns = [NumberColumn(cells) for cells in table.columns.values()]
    unrelated = _distinct_columns(columns)
    return (
        _sums_of_groups(table)
        or _sums_of_blocks(table, columns)
        or _sums_at_ends_of_groups(table, unrelated)
        or _largest_sums(table, unrelated)
    )


def _distinct_columns(columns: Sequence[NumberColumn]) -> list[NumberColumn]:
    """Return the numeric columns. Of columns that sort alike only one is kept, as they are not independent evidence."""
    by_order = {column.near[0].values.argsort(kind="stable").tobytes(): column for column in columns if column.near}
    return [*by_order.values()]


def _sums_of_groups(table: CellTable) -> list[int]:
    """Find subtotals as the only rows that lack a column's cell, each summing the rows or the last group above."""
    rows = len(table.places)
    for name, cells in table.columns.items():
        if not table.absent(name, MISSING):
            continue

        # Follow the rows that lack this cell for as long as each adds up. They cannot be more than half of all rows.
        lacking = [row for row, cell in enumerate(cells) if is_absent(cell)]
        ends: list[int] = []
        evidence = 0
        first = 0
        for row in lacking if len(lacking) <= rows / 2 else ():
            sums = adds_up(table, row, range(first, row))
            if sums is None:
                sums = adds_up(table, row, range(_group_start(table, first, row), row))
            if sums is None:
                break
            ends.append(row)
            evidence += sums + (sums > 0)  # the empty cell beside a sum counts too
            first = row + 1

        # Any other row that lacks the cell must stand at the end of the table.
        remaining = lacking[len(ends) :]  # such as totals of all groups
        are_at_end = remaining == [*range(rows - len(remaining), rows)]
        if len(ends) > 1 and evidence >= max(MIN_SUMS, len(ends)) and are_at_end:
            return ends
    return []


def _group_start(table: CellTable, first: int, row: int) -> int:
    """Return the start, after `first`, of the longest run of equal cells in any column that ends before `row`."""
    begins = []
    for cells in table.columns.values():
        begin = row - 1
        while begin > first and cells[begin - 1] == cells[row - 1]:
            begin -= 1
        begins.append(begin)
    return min((begin for begin in begins if first < begin), default=row)


def _sums_of_blocks(table: CellTable, columns: Sequence[NumberColumn]) -> list[int]:
    """Find subtotals that each sum all rows since the previous one, throughout the table."""
    rows = len(table.places)
    for column in columns:
        if any(_block_ends(table, near) or _may_end_later(near, column) for near in column.near):
            for amounts in column.by_mark:
                ends = _block_ends(table, amounts)
                if ends and ends[-1] >= rows - 1 - MAX_SUMMARIES:
                    return ends
    return []


def _may_end_later(near: Amounts, column: NumberColumn) -> bool:
    """Return whether a column has a number as large as the sum of its first rows, `near`."""
    if len(column.cells) <= PROBE_ROWS or np.nanmin(near.values, initial=0) < 0:
        return False
    least = 0.99 * np.nansum(near.values)
    return any(np.nanmax(amounts.values, initial=0) >= least for amounts in column.by_mark)


def _block_ends(table: CellTable, amounts: Amounts) -> list[int]:
    """Return the last row of each block, for consecutive blocks from the first row on, by one column's amounts."""
    values = np.nan_to_num(amounts.values)
    sums = np.concatenate([[0.0], values.cumsum()])
    before = sums[:-1] - values  # for each row, the cumulative sum at the start of a block that it would total
    order = before.argsort()
    ordered = before[order]
    largest = float(np.abs(values).max(initial=0))
    tolerance = amounts.step * len(values) ** 0.5 + 1e-6 * largest
    # {first row of a block: (first row of the previous block, evidence against a coincidence so far)}
    blocks = {0: (0, 0)}
    starts = [0]
    for start in starts:
        low, high = np.searchsorted(ordered, [sums[start] - tolerance, sums[start] + tolerance])
        rows = np.sort(order[low:high])
        rows = rows[rows > start]
        likely = amounts.are_sums(values[rows], sums[rows] - sums[start], rows - start)
        for row in rows[likely].tolist():
            evidence = adds_up(table, row, range(start, row))
            if evidence is not None and row + 1 not in blocks:
                has_empty_cell = any(is_absent(cells[row]) for cells in table.columns.values())
                _, evidence_before = blocks[start]
                blocks[row + 1] = start, evidence_before + evidence + bool(evidence and has_empty_cell)
                starts.append(row + 1)
    start = max(blocks)
    _, evidence = blocks[start]
    ends = []
    while start:
        ends.append(start - 1)
        start, _ = blocks[start]
    return ends[::-1] if len(ends) > 1 and evidence >= max(MIN_SUMS, len(ends)) else []


def _sums_at_ends_of_groups(table: CellTable, columns: Sequence[NumberColumn]) -> list[int]:
    """Find subtotals that begin, end or follow a run of rows with equal cells in some column.

    They are accepted if half of the groups have one, or if most exceed all numbers of the other rows.
    """
    for cells in table.columns.values():
        if 2 * len(_run_starts(cells[:PROBE_ROWS])) > len(cells[:PROBE_ROWS]):
            continue
        by_column = [column.by_mark for column in columns if column.by_mark]
        begins = _run_starts(cells)
        ends = np.append(begins[1:], len(cells))
        alone = np.flatnonzero(ends[1:] - begins[1:] == 1)  # the next row is in no group
        for rows, starts, stops in (
            (ends - 1, begins, ends - 1),
            (begins, begins + 1, ends),
            (ends[alone], begins[alone], ends[alone]),
        ):
            if sums := _sums_among(by_column, rows, starts, stops):
                return sums
    return []


def _run_starts(cells: Sequence[str]) -> NDArray[np.int64]:
    """Return the rows whose cell differs from the one above."""
    return np.flatnonzero(np.fromiter(map(ne, cells, chain([None], cells), strict=False), np.bool_, len(cells)))


def _sums_among(by_column: Sequence[Sequence[Amounts]], rows: Array, starts: Array, stops: Array) -> list[int]:
    """Return those of rows[g] that hold the sums from starts[g] to stops[g], unless that may be a coincidence."""
    # Compare each candidate row with its group, in each column and under each possible decimal mark. A cell is a
    # summary if it is the group's sum, mean or number of rows, or if it has no number.
    counts = stops - starts
    sums = np.zeros(len(rows), np.int64)  # columns in which a row has the sum of several numbers
    fits = counts > 0  # whether the row holds only summaries
    summed = []  # for each column, its values and the candidates that have a sum in it
    for by_mark in by_column:
        of_several = np.zeros(len(rows), np.bool_)
        is_summary = np.zeros(len(rows), np.bool_)
        for amounts in by_mark:
            totals = amounts.values[rows]
            parts = _range_sums(np.nan_to_num(amounts.values), starts, stops)
            is_sum = amounts.are_sums(totals, parts, counts)
            of_several |= is_sum & (_range_sums(np.abs(amounts.values) > 0, starts, stops) > 1)
            is_mean = np.isclose(totals * counts, parts, rtol=0.01)
            is_summary |= is_sum | is_mean | (totals == counts) | np.isnan(totals)
        sums += of_several
        fits &= is_summary
        summed.append((by_mark[0].values, of_several))

    # Subtotals are accepted if at least half of the groups have one. Rows with data of their own need more evidence.
    # The subtotal of a group of one row only repeats that row, so it is accepted along with the others.
    totalling = (sums > 1) | (fits & (sums > 0))
    in_most_groups = totalling.sum() >= max(2, (counts > 1).sum() / 2)
    required_sums = MIN_SUMS + (not fits[totalling].all())
    if in_most_groups and sums[totalling].sum() >= required_sums:
        return [*rows[totalling | (fits & (counts == 1))].tolist()]

    # Otherwise they must stand out: at least half of them have a sum that exceeds every ordinary value of its column.
    exceeding = np.zeros(len(rows), np.int64)
    for values, of_several in summed if totalling.any() else ():
        others = np.delete(values, [*rows[totalling], -1])  # the last row may have the sums of all
        largest = np.nanmax(np.abs(others), initial=0)
        exceeding += of_several & (counts >= MIN_SUMMED_ROWS) & (np.abs(values[rows]) > largest)
    is_certain = (
        exceeding.sum() > 1 and 2 * (exceeding > 0).sum() >= totalling.sum() and counts[totalling].sum() >= MIN_PARTS
    )
    return [*rows[totalling].tolist()] if is_certain else []


def _range_sums(values: Array, starts: Array, stops: Array) -> Array:
    """Return the sum of values[start:stop] for each start and stop."""
    sums = np.concatenate([[0], values.cumsum()])
    return np.asarray(sums[stops] - sums[starts])


def _largest_sums(table: CellTable, columns: Sequence[NumberColumn]) -> list[int]:
    """Find subtotals as the rows with a column's largest numbers, each summing the rows right above it."""
    for column in columns:
        if not any(np.nanmin(near.values, initial=0) >= 0 for near in column.near):
            continue
        for amounts in column.by_mark:
            values = np.nan_to_num(amounts.values)
            above = values.cumsum() - values
            sums: list[int] = []
            evidence = 0.0
            for row in map(int, (-values).argsort()):
                start = min(row, int(above.searchsorted(above[row] - values[row] - amounts.step / 2)))
                parts = range(start, row)
                is_sum = amounts.are_sums(values[row], above[row] - above[start], len(parts))
                if len(parts) < MIN_SUMMED_ROWS or not is_sum:
                    break
                summed = [other.cells for other in columns if evidence_of_sum(other.cells, row, parts)]
                if len(summed) < 2 and adds_up(table, row, parts) is None:
                    break
                sums.append(row)
                evidence += (
                    sum(_match_evidence(cells[:PROBE_ROWS]) for cells in summed) if evidence < MIN_EVIDENCE else 0
                )
            if evidence >= MIN_EVIDENCE:
                return sums
    return []


def _match_evidence(cells: Sequence[str]) -> float:
    """Return -log10 of the probability that two cells are equal, which approximates a false match; 0 if high."""
    probability = sum(count**2 for count in Counter(cells).values()) / len(cells) ** 2
    return -log10(probability) if probability < MAX_PROBABILITY else 0.0
