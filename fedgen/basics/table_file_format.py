"""The format of a table file, recorded so that new rows can be written in the same way."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from fedgen.basics.json_types import Json

ISO = "YYYY-MM-DD"

Format = Literal["plain", "table"]
"""The output format of tables: standard CSV, or that of the table that was read."""


@dataclass(frozen=True)
class FileForm:
    """A table file's format. `marked` means a byte-order mark; `cells` has patterns such as "DD.MM.YYYY" or "# kg"."""

    separator: str = ","
    decimal: Literal[".", ","] = "."
    marked: bool = False
    cells: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, record: Mapping[str, Any]) -> FileForm:
        return cls(**record)

    def record(self) -> dict[str, Json]:
        return {**vars(self), "cells": dict(self.cells)}

    def with_days(self, columns: Collection[str]) -> FileForm:
        """Return a copy in which these columns are marked as dates, times or durations."""
        return FileForm(self.separator, self.decimal, self.marked, {**dict.fromkeys(columns, ISO), **self.cells})

    def number(self, column: str, text: str) -> str:
        """Convert a number from Python's notation to that of the column.

        >>> form = FileForm(";", ",", cells={"weight": "# kg"})
        >>> form.number("weight", "70.5"), form.number("share", "0.5")
        ('70,5 kg', '0,5')
        """
        if self.decimal == ",":
            text = text.replace(".", ",")
        return self.cells[column].replace("#", text) if "#" in self.cells.get(column, "") else text

    def day(self, column: str, text: str) -> str:
        """Convert an ISO date to the format of the column.

        >>> form = FileForm(cells={"born": "DD.MM.YY"})
        >>> form.day("born", "2024-02-01 12:30"), form.day("ward", "2024-02-01")
        ('01.02.24 12:30', '2024-02-01')
        """
        form = self.cells.get(column, ISO)
        if form == ISO or "#" in form or text[4:5] != "-":
            return text
        year, month, day = text[:4], text[5:7], text[8:10]
        return form.replace("YYYY", year).replace("YY", year[2:]).replace("MM", month).replace("DD", day) + text[10:]


PLAIN = FileForm()
