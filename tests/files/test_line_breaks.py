"""No line break in a cell starts a row, which a spreadsheet could execute."""

import csv
import io

import pytest

from fedgen.files.delimited import as_csv
from fedgen.files.table_file import lines_of


@pytest.mark.parametrize("line_break", ["\r", "\n", "\r\n"])
def test_a_cell_with_a_line_break_stays_one_cell(line_break: str) -> None:
    text = f"Sure.{line_break}=1+1{line_break}"
    for written in (as_csv([text], [[text]]), lines_of({text: [text]})):
        assert [*csv.reader(io.StringIO(written, newline=""))] == [[text], [text]]
