"""Normalises a table before its columns are read: the characters of its cells, and two-digit years."""

from collections.abc import Sequence
from dataclasses import replace
from unicodedata import is_normalized, normalize

from fedgen.files.table import CellTable
from fedgen.plugins.tables.dates import full_year, is_birth_year_name


def tidy(table: CellTable) -> CellTable:
    """Normalise cells and names to NFC, and expand two-digit years of birth.

    >>> from pathlib import Path
    >>> dict(tidy(CellTable({"birth_year": ["71"], "town": ["Zu\\u0308rich"]}, [(Path("table.csv"), 2)])).columns)
    {'birth_year': ['1971'], 'town': ['Z\xfcrich']}
    """
    columns: dict[str, Sequence[str]] = {}
    for name, cells in table.columns.items():
        distinct = table.distinct(name)
        if is_birth_year_name(name):
            written = {cell: full_year(cell) for cell in distinct}
        elif not is_normalized("NFC", "".join(distinct)):
            written = {cell: normalize("NFC", cell) for cell in distinct}
        else:
            written = {}
        columns[normalize("NFC", name)] = [written[cell] for cell in cells] if written else cells
    return replace(table, columns=columns)
