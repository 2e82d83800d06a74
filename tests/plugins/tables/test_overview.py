"""What was understood of a table: said before a run, in its report, and by `fedgen describe`."""

import random
from pathlib import Path

import pytest
from data_files import load, write

from fedgen import Result
from fedgen.basics.column_summary import lines
from fedgen.federation.data.scaling_constants import differs_in_size
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.server.cli import main

SEEN = """\
column    read as       values                           empty  becomes
id        nothing                                               left out: an identifier
age       whole number  18 to 89                         6
<b>ward   category      heart 40 %, lung 40 %, day 20 %
admitted  date          2024-01-01 to 2024-12-24
ill       yes/no        no 50 %, yes 50 %                       the label"""


@pytest.fixture
def table(tmp_path: Path) -> Path:
    draw = random.Random(0)
    rows = [
        f"{row},{'999' if row % 10 == 5 else 18 + row * 7 % 72},{('heart', 'lung', 'heart', 'day', 'lung')[row % 5]},"
        f"2024-{row % 12 + 1:02}-{row % 28 + 1:02},{('no', 'yes')[row % 2]}"
        for row in range(60)
    ]
    draw.shuffle(rows)
    return write(tmp_path, "table.csv", ["id,age,<b>ward,admitted,ill", *rows])


def test_a_line_summarises_how_a_column_was_read(table: Path) -> None:
    assert "\n".join(lines(draft_schema(table).overview)) == SEEN


def test_a_draft_is_separate_from_its_remarks(table: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["describe", str(table)]) == 0
    printed = capsys.readouterr()
    assert "column " in printed.err
    assert "column " not in printed.out


@pytest.mark.ci
def test_warnings_come_before_the_draft(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The worst first; each remark ends with what answers it."""
    rows = [
        f"{'999' if row % 10 == 3 else 20 + row};{'mMf'[row % 3]};{f'1.{100 + row}' if row % 2 else 900 + row}.000;"
        f"{36 + row % 30 / 10:.1f};{'<5' if row == 8 else 5 + row};{row % 28 + 1:02}.03."
        f"{2035 if row == 7 else 1950 + row};{row} x 7 cm;{('yes', 'no', 'Yes')[row * row % 5 % 3]}"
        for row in range(60)
    ]
    path = write(tmp_path, "odd.csv", ["age;sex;income;temperature;crp;born;wound;sick", *rows])
    assert main(["describe", str(path)]) == 0
    output = capsys.readouterr().err
    remarks = [line for line in output.splitlines() if line.startswith("note: ")]
    assert [remark.split("'")[1] for remark in remarks] == [*ANSWERS]
    assert [remark.rpartition(" set ")[2] for remark in remarks] == [*ANSWERS.values()]
    data = load(tmp_path, "table", path="odd.csv", ignore=["wound"], missing="mark")
    assert {*lines(data.overview)} <= {*output.replace("wound        nothing", "").splitlines()}, "as before a run"


ANSWERS = {
    "wound": "ignore = ['wound']",
    "age": 'same = { age = { 999 = "999" } }',
    "born": 'same = { born = { "08.03.2035" = "" } } if it is unknown',
    "crp": 'same = { crp = { "<5" = "..." } }',
    "sex": 'same = { sex = "letters" }',
}


@pytest.mark.ci
def test_every_run_explains_its_file(table: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write(
        tmp_path,
        "experiment.toml",
        '[data]\ndataset = { name = "table", path = "table.csv" }\nclients = 2\npartition = "iid"\n'
        '[model]\nname = "logistic"\n[federation]\nrounds = 1\n[runtime]\nbackend = "serial"\n',
    )
    outputs = []
    for name in ("first", "second"):
        assert main(["run", str(tmp_path / "experiment.toml"), "--out", str(tmp_path / "runs" / name)]) == 0
        printed = capsys.readouterr()
        outputs.append(printed.out + printed.err)
    assert "heart 40 %, lung 40 %, day 20 %" in outputs[0]
    assert "999 in 6 rows" in outputs[0]
    assert "999 in 6 rows" in outputs[1]
    assert "heart 40 %" in outputs[1]
    report = (tmp_path / "runs" / "first" / "report.html").read_text("utf-8")
    assert "&lt;b&gt;ward" in report
    assert "heart 40 %, lung 40 %, day 20 %" in report


@pytest.mark.release
def test_another_file_with_the_same_samples_is_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A line of totals, which is left out, also where it has come into a file since."""
    rows = ["age,days,ill", *(f"{20 + row * 7 % 60},{1 + row * row % 11},{'ny'[row % 2]}" for row in range(60))]
    total = f"{sum(20 + row * 7 % 60 for row in range(60))},{sum(1 + row * row % 11 for row in range(60))},Total"
    outputs = []
    for name, file_lines in (("a", rows), ("a", rows), ("b", rows), ("a", [*rows, total]), ("a", [*rows, total])):
        write(tmp_path, f"{name}.csv", file_lines)
        write(
            tmp_path,
            "experiment.toml",
            f'[data]\ndataset = {{ name = "table", path = "{name}.csv", label = "ill" }}\nclients = 2\n'
            'partition = "iid"\n[model]\nname = "logistic"\n[federation]\nrounds = 1\n[runtime]\nbackend = "serial"\n',
        )
        assert (
            main(["run", str(tmp_path / "experiment.toml"), "--out", str(tmp_path / "runs" / str(len(outputs)))]) == 0
        )
        printed = capsys.readouterr()
        outputs.append(printed.out + printed.err)
    assert ["whole number" in each for each in outputs] == [True] * 5
    assert ["line 62" in each for each in outputs] == [False, False, False, True, True]


@pytest.mark.ci
def test_an_accuracy_is_shown_beside_the_majority_baseline(table: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Nine of ten rows are said to be well."""
    rows = [f"{30 + row % 40},{row * 1000},{'ill' if row % 10 == 0 else 'well'}" for row in range(200)]
    write(table.parent, "states.csv", ["age,income,state", *rows])
    run = table.parent / "run"
    lines = [
        '[data]\ndataset = { name = "table", path = "states.csv" }\nclients = 2\npartition = "iid"',
        'standardise = "auto"\n[model]\nname = "logistic"\n[federation]\nrounds = 2\n[runtime]\nbackend = "serial"',
    ]
    assert main(["run", str(write(table.parent, "experiment.toml", lines)), "--out", str(run)]) == 0
    printed = capsys.readouterr()
    assert "majority-class baseline 90.00 %" in printed.out + printed.err
    assert "majority-class baseline 90.00 %" in (run / "report.html").read_text("utf-8")
    assert Result.open(run).baseline == 0.9
    assert "standardise = true" in (run / "resolved.toml").read_text("utf-8")


@pytest.mark.parametrize(
    ("cells", "differ"), [(["0.3", "1.2", "0.9"], False), (["1200", "50", "700"], True), (["0.001", "0.002"], True)]
)
def test_a_table_is_standardised_where_its_columns_differ_in_size(
    cells: list[str], differ: bool, tmp_path: Path
) -> None:
    rows = [f"{cells[row % len(cells)]},{('a', 'b', 'b')[row % 3]},{row % 2}" for row in range(60)]
    write(tmp_path, "table.csv", ["size,kind,label", *rows])
    assert differs_in_size(load(tmp_path, "table", label="label")) == differ


def test_client_and_test_columns_are_distinguished(tmp_path: Path) -> None:
    rows = [f"{'xyz'[row % 3]},{20 + row},{('train', 'test')[row % 5 == 0]},{'ab'[row % 7 % 2]}" for row in range(60)]
    write(tmp_path, "table.csv", ["client,age,part,label", *rows])
    overview = draft_schema(tmp_path / "table.csv", label="label").overview
    assert {column.name: column.kind for column in overview} == {
        "client": "owner",
        "age": "whole number",
        "part": "train or test",
        "label": "category",
    }
