"""One line about each column of a table, as the terminal and the report show it."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest


@dataclass(frozen=True)
class ColumnSummary:
    """A column's kind, its range or most frequent values, its number of empty cells, and its encoding."""

    name: str
    kind: str
    values: str = ""
    empty: int = 0
    becomes: str = ""

    @property
    def cells(self) -> tuple[str, ...]:
        """The cells of this column's line, in the order of `TITLES`."""
        return self.name, self.kind, self.values, f"{self.empty:,}" if self.empty else "", self.becomes


TITLES = ("column", "read as", "values", "empty", "becomes")


def lines(columns: Iterable[ColumnSummary], most: int | None = None) -> list[str]:
    """Format up to `most` summaries as an aligned text table."""
    rows: list[Sequence[str]] = [TITLES, *(column.cells for column in columns)]
    shown = rows if most is None or len(rows) <= most + 1 else rows[: most + 1]
    widths = [max(map(len, cells)) for cells in zip_longest(*shown, fillvalue="")]
    table = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in shown]
    return [*table, *([f"and {len(rows) - len(shown):,} more columns"] if len(rows) > len(shown) else [])]
