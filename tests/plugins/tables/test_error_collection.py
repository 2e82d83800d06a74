"""All mistakes of a table are told at once, with line, column and remedy."""

import pickle
from pathlib import Path

import pytest
from data_files import load, write
from messages import missing

from fedgen.errors import ErrorCollector, SettingError
from fedgen.files.table import table_blocks

HEAD = "age,weight,ward,since,sick"
ROWS = [f"{20 + each},{60 + each / 2},{'AB'[each % 2]},2024-01-{each + 1:02},{'ny'[each % 2]}" for each in range(20)]
SCHEMA = """label = "sick"
[columns]
age = { type = "whole number", range = [0, 100] }
weight = { type = "number" }
ward = { type = "category", categories = ["A", "B"] }
since = { type = "date" }
sick = { type = "category", categories = ["n", "y"] }
"""


def lines(folder: Path, **parameters: object) -> list[str]:
    with pytest.raises(SettingError) as raised:
        load(folder, "table", **parameters)
    return str(raised.value).replace(f"{folder}/", "").splitlines()


def test_unknown_columns_empty_cells_and_texts_among_numbers(tmp_path: Path) -> None:
    changed = {3: "old,60,A,2024-01-01,n", 5: "30,heavy,B,,y", 6: "31,fat,B,2024-01-02,y"}
    write(tmp_path, "table.csv", [HEAD, *(changed.get(line, row) for line, row in enumerate(ROWS, 2))])
    errors = lines(tmp_path, categorical=["wrad"], ignore=["x"])
    assert [line.partition(";")[0] for line in errors] == [
        "data.dataset.categorical: table.csv has no column 'wrad'",
        "data.dataset.ignore: table.csv has no column 'x'",
        "table.csv, line 5: column 'since' has no value (''), as 1 of 20 rows",
        "table.csv, line 3: column 'age' has 'old', and numbers elsewhere",
        "table.csv, line 5: column 'weight' has 'heavy', and numbers elsewhere",
        "table.csv, line 6: column 'weight' has 'fat', and numbers elsewhere",
    ]


@pytest.mark.parametrize("given", [{}, {"schema": "it.toml"}])
def test_ragged_lines_hide_no_cell_errors(tmp_path: Path, given: dict[str, str]) -> None:
    changed = {3: "21,60,A,2024-01-01", 5: "30,heavy,B,2024-01-02,y", 7: "31,60,B,2024-01-02,y,y"}
    rows = [HEAD, *(changed.get(line, row) for line, row in enumerate(ROWS, 2))]
    write(tmp_path, "table.csv", rows)
    write(tmp_path, "it.toml", SCHEMA)
    errors = lines(tmp_path, **given)
    assert [line[: line.index("has")] for line in errors] == [
        "table.csv, line 3, ",
        "table.csv, line 7, ",
        "table.csv, line 5: column 'weight' ",
    ]


def test_a_ragged_line_and_ambiguous_numbers_are_reported_together(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["weight;sick", "1.024;a", "2.048;b", "3.072;a;x", "4.096;b"])
    first, second = lines(tmp_path)
    assert first.startswith("table.csv, line 4, has 3 columns")
    assert "'1.024', which is 1.024 or 1024" in second


def test_all_errors_of_new_rows_are_reported_with_their_lines(tmp_path: Path) -> None:
    """Also where a file is long, and read in pieces."""
    write(tmp_path, "table.csv", [HEAD, *ROWS])
    intake = load(tmp_path, "table").intake
    assert intake is not None
    new = tmp_path / "new.csv"
    write(tmp_path, "new.csv", [HEAD, *ROWS[:4], "21,60,A", "30,heavy,B,2024-01-02,y", *ROWS[:4]])
    with pytest.raises(SettingError, match=r"line 6, has 3 columns.*\n.*line 7: column 'weight' has 'heavy'"):
        [*intake.read(new, False, tmp_path)]
    write(tmp_path, "new.csv", [HEAD, *ROWS * 4, "21,60,A", *ROWS])
    with pytest.raises(SettingError, match="line 82, has 3 columns"):
        [*table_blocks(new, size=500)]


def test_a_text_among_few_numbers_with_decimal_commas(tmp_path: Path) -> None:
    rows = ["70,1;a", "80;b", "x;a", "64,5;b", "71,3;a", "90;b", "66,6;a"]
    write(tmp_path, "table.csv", ["weight;sick", *rows])
    for given in ({}, {"decimal": ","}):
        (message,) = lines(tmp_path, **given)
        assert message.startswith("table.csv, line 4: column 'weight' has 'x'")


def test_all_schema_violations_are_reported(tmp_path: Path) -> None:
    changed = {3: "old,60,C,soon,n", 5: "300,heavy,B,2024-01-01,y"}
    rows = [HEAD, *(changed.get(line, row) for line, row in enumerate(ROWS, 2))]
    write(tmp_path, "table.csv", [f"{row},{'colour' if row == HEAD else 'red'}" for row in rows])
    write(tmp_path, "it.toml", SCHEMA + 'height = { type = "number" }\n')
    message = "\n".join(lines(tmp_path, schema="it.toml"))
    for part in ("'colour'", "'height'", "3: column 'age' has 'old'", "5: column 'age' has '300'", "has 'heavy'"):
        assert part in message
    assert "3: column 'ward' has 'C'" in message
    assert "3: column 'since' has 'soon'" in message
    assert len(message.splitlines()) == 7


def test_all_errors_in_a_schema_and_in_new_rows_are_reported(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *ROWS])
    write(
        tmp_path,
        "it.toml",
        SCHEMA.replace("whole number", "hole number").replace("range", "rage").replace("date", "dat"),
    )
    assert [line.partition(":")[0] for line in lines(tmp_path, schema="it.toml")] == [
        "it.toml, column 'age'",
        "it.toml, column 'since'",
    ]
    intake = load(tmp_path, "table").intake
    assert intake is not None
    with pytest.raises(SettingError, match=r"'age' has 'old'.*\n.*'ward' has 'C'"):
        intake.take([{"age": "old", "weight": 3, "ward": "C", "since": "2024-01-01"}], False, tmp_path)


def test_a_dozen_of_many_errors_are_reported(tmp_path: Path) -> None:
    rows = [row if each < 30 else f"x{each},1,A,2024-01-01,n" for each, row in enumerate(ROWS * 3)]
    write(tmp_path, "table.csv", [HEAD, *rows])
    write(tmp_path, "it.toml", SCHEMA)
    errors = lines(tmp_path, schema="it.toml")
    assert (len(errors), errors[-1]) == (13, "and 18 more errors")


def test_errors_can_be_passed_between_processes() -> None:
    error = ErrorCollector("a", "b", "a").error
    assert str(pickle.loads(pickle.dumps(error))) == str(error) == "a\nb"


def test_an_implausible_label_column_hides_no_cell_error(tmp_path: Path) -> None:
    rows = [f"{20 + row},{'heavy' if row == 3 else 60 + row},y" for row in range(30)]
    write(tmp_path, "table.csv", ["age,weight,sick", *rows])
    label, cell = lines(tmp_path)
    assert not missing(label, "data.dataset.label", "'sick' has 'y'")
    assert cell.startswith("table.csv, line 5: column 'weight' has 'heavy'")


def test_an_error_hides_none_of_the_test_file(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *ROWS])
    label, file = lines(tmp_path, label="sik", test="later.csv")
    assert "no column 'sik'" in label
    assert "data.dataset.test = 'later.csv' does not exist" in file
    write(tmp_path, "later.csv", [HEAD, *ROWS[:3], "old,60,A,2024-01-01,n"])
    label, cell = lines(tmp_path, label="sik", test="later.csv")
    assert "no column 'sik'" in label
    assert cell.startswith("later.csv, line 5: column 'age' has 'old'")
