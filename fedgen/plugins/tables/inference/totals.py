"""Detects summary rows, such as totals, which are not samples."""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from fedgen.files.delimited import IS_SAMPLE, NUMERIC, TOTALS
from fedgen.files.numerals import DIGIT
from fedgen.files.table import CellTable
from fedgen.plugins.tables.inference.reader_versions import TableReader
from fedgen.plugins.tables.inference.row_sums import (
    MAX_SUMMARIES,
    MIN_SUMMED_ROWS,
    PROBE_ROWS,
    adds_up,
    amounts_of,
    evidence_of_sum,
    is_absent,
    is_near_sum,
)
from fedgen.plugins.tables.inference.subtotals import subtotals

FURTHER = {"sub total", "zwischensumme", "soma", "insgesamt", "gesamtergebnis", "min", "max", "minimum"}
FURTHER |= {"maximum", "median", "std", "sd", "stdev", "standard deviation", "standardabweichung", "variance"}

SUMMARIES = {
    form + colon
    for word in TOTALS | FURTHER
    for form in (word, word.capitalize(), word.title(), word.upper())
    for colon in ("", ":")
}
"""The words that mark a row as a summary of all others."""

OF_GROUP = (
    "(?:sub|grand )?totals?|summen?|zwischensumme|gesamt|ergebnis|somme|suma|soma|average|mean|mittelwert|moyenne"
)
OF_GROUP += "|media|count|anzahl|nombre|max(?:imum)?|min(?:imum)?"
PARTS_OF_TOTALS = (
    *("total", "sum", "gesamt", "ergebnis", "som", "average", "mean", "mittel", "moyenne", "media", "count"),
    *("anzahl", "nombre", "max", "min"),
)
"""Substrings of everything that `OF_GROUP` matches, as a fast filter for long texts."""

GROUP_TOTAL = re.compile(
    rf"(?:{OF_GROUP})(?: of| von| für| de)?:? ++(.+)|(.+?):?(?<! ) ++(?:{OF_GROUP}):?", re.IGNORECASE
)

MAX_TOTALS = 0.2
"""The largest fraction of rows that a word alone can mark as totals. Above it, the word is a category."""

MIN_OTHER_ROWS = 20
"""The number of rows above which no sample is about as large as all others together."""


def samples_of(table: CellTable, reader: TableReader, every_row: bool = False) -> CellTable:
    """Remove summary rows, unless `every_row` is set, and normalise the cells."""
    return reader.tidy(without_totals(table) if reader.extra_checks and not every_row else table)


def without_totals(table: CellTable) -> CellTable:
    """Return the table without summary rows.

    >>> from pathlib import Path
    >>> rows = {"age": ["61", "47", "Total"], "days": ["4", "3", "7"], "ward": ["A", "B", ""]}
    >>> dict(without_totals(CellTable(rows, [(Path("stays.csv"), line) for line in (2, 3, 4)])).columns)
    {'age': ['61', '47'], 'days': ['4', '3'], 'ward': ['A', 'B']}
    """
    texts_by_column = {
        name: distinct for name in table.columns if (distinct := table.distinct(name)) and _has_letters(distinct)
    }
    for name, distinct in texts_by_column.items():
        text = " ".join(distinct).lower()
        if any(part in text for part in PARTS_OF_TOTALS) and any(_group_of(cell) in distinct for cell in distinct):
            table = _without_totals_of(table, name)
    words_by_column = {name: distinct & SUMMARIES for name, distinct in texts_by_column.items()}
    if any(words_by_column.values()):
        table = _without_named(table, words_by_column)
    while sums := subtotals(table):  # first the sums of wards, for example, then those of hospitals
        table = _drop_rows(table, sums, "the sums of a group of rows")
    return _without_near_total(_without_last(table))


def _has_letters(cells: Collection[str]) -> bool:
    """Return whether any cell may contain a letter; a fast filter for long numeric columns."""
    text = "".join(cells)
    return not text.isascii() or text.lower() != text.upper()


def _group_of(cell: str) -> str | None:
    """Return the group that a spreadsheet's subtotal label names, or None.

    >>> [_group_of(cell) for cell in ("Total heart", "heart Ergebnis", "heart")]
    ['heart', 'heart', None]
    """
    group = GROUP_TOTAL.fullmatch(cell)
    return None if group is None else group[1] or group[2]


def _without_named(table: CellTable, words_by_column: Mapping[str, Collection[str]]) -> CellTable:
    """Drop rows labelled as totals if they add up, or if they are few and incomplete or end the table."""
    words_by_row = {
        row: cell
        for name, labelled_rows in words_by_column.items()
        for row, cell in enumerate(table.columns[name])
        if cell in labelled_rows
    }
    labelled_rows = sorted(words_by_row)
    rows = len(table.places)
    sums = {row: adds_up(table, row, range(last + 1, row)) for last, row in pairwise([-1, *labelled_rows])}
    totals = {row for row, evidence in sums.items() if evidence is not None}
    # the word is a category; only the last row may total all rows
    if len(totals) < len(labelled_rows) - 1 or not any(sums.values()):
        totals = set()
    if len(labelled_rows) <= MAX_SUMMARIES:
        others = [row for row in range(rows) if row not in words_by_row]
        totals |= {row for row in labelled_rows if adds_up(table, row, others)}
    for row in reversed(labelled_rows) if len(labelled_rows) <= max(1, MAX_TOTALS * rows) else ():
        is_last = all(after in totals for after in range(row + 1, rows))
        other_cells = [cells[row] for cells in table.columns.values() if cells[row] != words_by_row[row]]
        if all(not cell or NUMERIC.fullmatch(cell) for cell in other_cells) and (is_last or "" in other_cells):
            totals.add(row)
    return _drop_rows(table, totals, "totals") if totals else table


def _without_totals_of(table: CellTable, name: str) -> CellTable:
    """Drop the rows that this column labels as totals of a group, and that add up."""
    rows_by_cell = defaultdict[str, list[int]](list)
    for row, cell in enumerate(table.columns[name]):
        rows_by_cell[cell].append(row)
    totals = []
    for cell, rows in rows_by_cell.items():
        group = rows_by_cell.get(_group_of(cell) or cell, rows)
        if group is not rows and all(
            adds_up(table, row, group) is not None or _are_extremes(table, row, group) for row in rows
        ):
            totals += rows
    return _drop_rows(table, totals, f"totals of {name}") if totals else table


def _without_last(table: CellTable) -> CellTable:
    """Drop the last rows if they hold only sums, means or extremes of the rows above."""
    rows = len(table.places)
    for count in range(1, MAX_SUMMARIES + 1):
        above = range(rows - count)
        last = range(rows - count, rows)
        if len(above) < MIN_SUMMED_ROWS:
            break
        is_summary = [bool(adds_up(table, row, above)) or _are_means(table, row, above) for row in last]
        if any(is_summary) and all(
            summarises or _are_extremes(table, row, above) for summarises, row in zip(is_summary, last, strict=True)
        ):
            return _drop_rows(table, last, "the sums of the rows above" if count == 1 else "sums, means or the like")
    return table


def _without_near_total(table: CellTable) -> CellTable:
    """Drop a first or last row that roughly sums all others, as a rounded or outdated total does."""
    rows = len(table.places)
    for row in (rows - 1, 0) if rows > MIN_OTHER_ROWS else ():
        others = range(row == 0, rows - (row != 0))
        numeric = [cells for cells in table.columns.values() if DIGIT.search(cells[row])]
        near = [is_near_sum(cells, row, others) for cells in numeric]
        has_empty_cell = any(is_absent(cells[row]) for cells in table.columns.values())
        if any(near) and (has_empty_cell or sum(near) >= min(2, len(near))):
            return _drop_rows(table, [row], "about the sums of all other rows")
    return table


def _are_means(table: CellTable, row: int, above: Sequence[int]) -> bool:
    """Return whether a row holds only column means, of which one is more precise than its column."""
    filled = [cells for cells in table.columns.values() if not is_absent(cells[row])]
    if len(filled) < 2 or not all(NUMERIC.fullmatch(cells[row]) for cells in filled):
        return False
    near = [amounts_of([cells[place] for place in above[-PROBE_ROWS:]]) for cells in filled]
    finer = any(
        known.step > own.step
        for cells, known_by_mark in zip(filled, near, strict=True)
        for known, own in zip(known_by_mark, amounts_of([cells[row]]), strict=False)
    )
    return finer and all(evidence_of_sum(cells, row, above) == 0 for cells in filled)


def _are_extremes(table: CellTable, row: int, above: Sequence[int]) -> bool:
    """Return whether an incomplete row holds only column minima, or only maxima."""
    filled = [cells for cells in table.columns.values() if not is_absent(cells[row])]
    if len(filled) in (0, len(table.columns)):
        return False
    ends = []
    for cells in filled:
        amounts = next(iter(amounts_of([cells[row], *(cells[place] for place in above)])), None)
        if amounts is None or not (amounts.values[1:] == amounts.values[1:]).any():
            return False
        own, known = amounts.values[0], amounts.values[1:]
        ends.append((own == np.nanmin(known), own == np.nanmax(known)))
    return all(low for low, _ in ends) or all(high for _, high in ends)


def _drop_rows(table: CellTable, rows: Collection[int], why: str) -> CellTable:
    """Drop these rows, and add a remark that says `why` they are not samples."""
    path, line = table.places[min(rows)]
    more = len(rows) - 1
    which = (
        f"lines {line} and {more} more have {why}, and are not samples"
        if more
        else f"line {line} has {why}, and is not a sample"
    )
    remark = f"{path.name}: {which}{IS_SAMPLE}"
    left_out = {*rows}
    kept = table.select([row for row in range(len(table.places)) if row not in left_out])
    return replace(kept, remarks=(*table.remarks, remark))
