"""The tables in benchmarks/results, from which the pictures of the documents are drawn.

A file has its source, a description and one Markdown table, as a benchmark prints them.
"""

from pathlib import Path
from typing import NamedTuple

RESULTS = Path(__file__).resolve().parents[1] / "results"

Table = dict[str, dict[str, str]]
"""The first cell of a row -> column -> cell."""


class Measured(NamedTuple):
    """The mean over the seeds, and their standard deviation."""

    mean: float
    deviation: float = 0.0


def renew_result(name: str, text: str) -> None:
    """Replace a stored result. Tables that no picture needs have no file, and get none."""
    path = RESULTS / f"{name}.md"
    if path.exists():
        path.write_text(text, "utf-8")


def read_result(name: str) -> Table:
    lines = (RESULTS / f"{name}.md").read_text("utf-8").splitlines()
    columns, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines if line.startswith("|"))
    return {row[0]: dict(zip(columns[1:], row[1:], strict=True)) for row in rows}


def parse_cell(cell: str) -> Measured:
    """Parse a cell such as "94.5 ± 0.4" or "1,550"."""
    return Measured(*(float(number.replace(",", "")) for number in cell.split("±")))
