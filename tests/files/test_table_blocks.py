"""Long tables are read block by block, and give the rows of the whole file."""

import csv
import gzip
from io import StringIO
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgen.errors import SettingError
from fedgen.files import table as blocks
from fedgen.files.table import read_table, table_blocks
from fedgen.files.text import encoded_as

TEXT = st.text(st.sampled_from('ab c,;"\n'), min_size=1, max_size=8).map(lambda text: f"x{text}y")


@given(st.lists(st.tuples(st.integers(0, 10**6), TEXT), min_size=3, max_size=60), st.integers(60, 400), st.booleans())
def test_blocks_have_the_rows_and_lines_of_the_whole_file(rows: list[tuple[int, str]], size: int, packed: bool) -> None:
    written = StringIO()
    csv.writer(written).writerows([("A title", ""), ("number", "text"), *rows])
    with TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"
        content = written.getvalue().encode()
        path.write_bytes(gzip.compress(content) if packed else content)
        whole = read_table(path)
        found = [*table_blocks(path, size=size)]
    assert [*chain.from_iterable(each.places for each in found)] == [*whole.places]
    for name, cells in whole.columns.items():
        assert [*chain.from_iterable(each.columns[name] for each in found)] == [*cells]


def test_all_blocks_are_read_in_the_named_encoding(tmp_path: Path) -> None:
    rows = "".join(f"{each},Zürich Nord\n" for each in range(100))
    (tmp_path / "table.csv").write_bytes(f"number,place\n{rows}".encode("cp1252"))
    with encoded_as("cp1252", [tmp_path / "table.csv"]):
        found = [*table_blocks(tmp_path / "table.csv", size=500)]
    assert len(found) > 2
    assert {cell for each in found for cell in each.columns["place"]} == {"Zürich Nord"}
    (tmp_path / "late.csv").write_bytes(f"number,place\n{rows.replace('ü', 'u')}".encode() + b"1,Z\xfcrich\n")
    with pytest.raises(SettingError, match=r"line 102: .*not UTF-8"):
        [*table_blocks(tmp_path / "late.csv", size=500)]


def test_parquet_is_read_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    parquet.write_table(arrow.table({"number": range(10), "text": [*"abcdefghij"]}), tmp_path / "table.parquet")
    monkeypatch.setattr(blocks, "ROWS", 4)
    found = [*table_blocks(tmp_path / "table.parquet")]
    assert [len(each.places) for each in found] == [4, 4, 2]
    assert found[2].place(1).endswith("table.parquet, row 10")
    assert [cell for each in found for cell in each.columns["text"]] == [*"abcdefghij"]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_reading_in_small_chunks_gives_the_same_table(
    end: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedgen.files.delimited.CHARACTERS_TOGETHER", 5)
    monkeypatch.setattr("fedgen.files.table.ROWS_TOGETHER", 3)
    path = tmp_path / "notes.csv"
    path.write_bytes(end.join(["age,note", *(f' {20 + row} ,"one{end}two {row}"' for row in range(10))]).encode())
    table = read_table(path)
    assert table.columns["age"] == [str(20 + row) for row in range(10)]
    assert [cell.split() for cell in table.columns["note"]] == [["one", "two", str(row)] for row in range(10)]
    assert [*table.places] == [(path, 2 + 2 * row) for row in range(10)]
