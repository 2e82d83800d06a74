"""Compact storage of table cells without a Python object each, whose memory would never be released."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import overload

Row = tuple[int, list[str]]
"""A row's first line number and its cells."""


@dataclass(frozen=True)
class PackedRows(Sequence[Row]):
    """Row i begins on lines[i], and has cells[starts[i] : ends[i]].

    >>> rows = PackedRows([*"abcde"], [1, 2, 4], [0, 2, 3], [2, 3, 5])
    >>> rows[0], [*rows[1:]]
    ((1, ['a', 'b']), [(2, ['c']), (4, ['d', 'e'])])
    """

    cells: list[str]
    lines: Sequence[int]
    starts: Sequence[int]
    ends: Sequence[int]

    def __len__(self) -> int:
        return len(self.lines)

    def __iter__(self) -> Iterator[Row]:
        return zip(
            self.lines, map(self.cells.__getitem__, map(slice, self.starts, self.ends, strict=True)), strict=True
        )

    @overload
    def __getitem__(self, row: int) -> Row: ...

    @overload
    def __getitem__(self, row: slice) -> PackedRows: ...

    def __getitem__(self, row: int | slice) -> Row | PackedRows:
        if isinstance(row, slice):
            return PackedRows(self.cells, self.lines[row], self.starts[row], self.ends[row])
        return self.lines[row], self.cells[self.starts[row] : self.ends[row]]


def widths_of(rows: Sequence[Row]) -> Iterator[int]:
    if isinstance(rows, PackedRows):
        return map(int.__sub__, rows.ends, rows.starts, strict=True)
    return (len(cells) for _, cells in rows)


def lines_of(rows: Sequence[Row]) -> Sequence[int]:
    return rows.lines if isinstance(rows, PackedRows) else [line for line, _ in rows]
