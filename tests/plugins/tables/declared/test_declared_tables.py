"""A schema file decides what the columns of a table are, whatever rows a participant holds."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import messages
import numpy as np
import pytest
import torch
from data_files import load, write

from fedgen import Experiment, run
from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.plugins.tables.cells import cells_of, file_cells
from fedgen.server.report.page import write_report
from fedgen.server.report.run_record import RunFolder
from fedgen.server.report.tables import column_rows

HEAD = "id,age,job,level,smoker,since,seen,at,wage,sick"
LINES = [
    f"P{each:03},{20 + each},{('nurse', 'cook')[each % 2]},{'21'[each % 2]},{('no', 'yes')[each % 3 % 2]}"
    f",2020-01-{each + 1:02},2024-02-{each + 1:02} 08:30:00,1{each % 9}:15,{each * 10.25:.2f}"
    f",{('no', 'yes')[each // 10]}"
    for each in range(20)
]
SCHEMA = """
label = "sick"
rules = ['since <= seen', 'when job = "nurse" then level = 2']
broken = "refuse"

[columns]
id = { type = "identifier" }
age = { type = "whole number", range = [0, 100], missing = "mark" }
job = { type = "category", categories = ["smith", "nurse", "cook"], missing = "category" }
level = { from = "job", cells = { nurse = 2, cook = 1, smith = 3 } }
smoker = { type = "yes/no", categories = ["no", "yes"] }
since = { type = "date", range = ["2000-01-01", "2029-12-31"] }
seen = { type = "date and time", range = ["2000-01-01", "2029-12-31"] }
at = { type = "time", range = ["00:00", "23:59"] }
wage = { type = "number", decimals = 2, range = [0, 1000], unit = "EUR" }
sick = { type = "category", categories = ["no", "yes", "never tested"] }
"""
COLUMNS = {name: place for place, name in enumerate(HEAD.split(","))}


def opened(folder: Path, lines: list[str] = LINES, schema: str = SCHEMA, **keys: Any) -> Dataset:
    write(folder, "table.csv", [HEAD, *lines])
    write(folder, "people.schema.toml", schema)
    return load(folder, "table", schema="people.schema.toml", **keys)


def changed(row: int, **cells: str) -> list[str]:
    """The lines with other cells in one row."""
    own = LINES[row].split(",")
    for name, cell in cells.items():
        own[COLUMNS[name]] = cell
    return [*LINES[:row], ",".join(own), *LINES[row + 1 :]]


def table_of(data: Dataset) -> dict[str, list[object]]:
    """The cells of the training rows."""
    assert data.schema is not None
    return {name: file_cells(cells) for name, cells in cells_of(data.schema, data.x.numpy(), data.y.numpy()).items()}


def test_every_cell_round_trips_with_a_schema(tmp_path: Path) -> None:
    data = opened(tmp_path)
    assert data.places is not None
    rows = [LINES[place].split(",")[1:] for place in data.places.numbers]
    assert [*zip(*table_of(data).values(), strict=True)] == [
        (int(age), job, int(level), smoker, since, seen, at, float(wage), sick)
        for age, job, level, smoker, since, seen, at, wage, sick in rows
    ]


def test_a_column_means_the_same_at_every_participant(tmp_path: Path) -> None:
    """Two files share no row, and differ in their categories, in the order of columns and in how they write cells."""
    whole = opened(tmp_path)
    assert whole.schema is not None
    names = HEAD.split(",")
    for kept in (LINES[:6:2], LINES[1:8:2]):
        cells = [line.split(",") for line in kept]
        turned = [";".join(row[COLUMNS[name]].replace(".", ",") for name in reversed(names)) for row in cells]
        write(tmp_path, "part.csv", [";".join(reversed(names)), *turned])
        part = load(tmp_path, "table", path="part.csv", schema="people.schema.toml", test=0.4)
        assert part.schema is not None
        assert replace(part.schema, form=whole.schema.form) == whole.schema
        assert part.classes == whole.classes == ("no", "yes", "never tested")
        both = torch.cat([part.x, part.test_x]), torch.cat([whole.x, whole.test_x])
        assert {*map(tuple, both[0].tolist())} < {*map(tuple, both[1].tolist())}
        scaled = part.standardised().scaling, whole.standardised().scaling
        assert scaled[0] is not None
        assert scaled[1] is not None
        assert scaled[0].mean.tolist() == scaled[1].mean.tolist()
        assert scaled[0].deviation.tolist() == scaled[1].deviation.tolist()


@pytest.mark.ci
def test_missing_values_become_what_the_schema_says(tmp_path: Path) -> None:
    lines = changed(3, age="", job="?", level="")
    data = opened(tmp_path, lines, test="table.csv")
    assert data.schema is not None
    assert data.schema.features[:6] == (
        "age",
        "age is missing",
        "job = smith",
        "job = nurse",
        "job = cook",
        "job is missing",
    )
    assert data.x[3, :6].tolist() == [50, 1, 0, 0, 0, 1]
    assert data.x[4, :6].tolist() == [24, 0, 0, 1, 0, 0]
    table = table_of(data)
    assert (table["age"][3], table["job"][3], table["level"][3]) == ("", "", "")
    dropped = opened(tmp_path, lines, SCHEMA.replace('missing = "mark"', 'missing = "drop"'))
    assert dropped.schema is not None
    assert dropped.schema.dropped == 1
    assert len(dropped.y) + len(dropped.test_y) == 19


@pytest.mark.parametrize(
    ("cells", "message"),
    [
        ({"age": "old"}, "line 7: column 'age' has 'old', and .*toml declares a whole number; correct it"),
        ({"age": "31.5"}, "column 'age' has '31.5', and .* declares whole numbers"),
        (
            {"age": "120"},
            "column 'age' has '120', and .* declares 0 to 100; correct it, widen the range, or set outside",
        ),
        ({"job": "cok"}, "column 'job' has 'cok', and .* does not declare it .did you mean 'cook'"),
        ({"level": "7"}, "line 7: column 'level' has '7', and .* derives '1' from 'cook' of 'job'"),
        ({"smoker": "often"}, "column 'smoker' has 'often', and .* declares 'no' or 'yes'"),
        (
            {"smoker": ""},
            r"column 'smoker' has no value \(''\), as 1 of 20 rows; fill them, or set missing = \"mark\" or",
        ),
        ({"since": "soon"}, "line 7: column 'since' has 'soon', and .* declares dates"),
        ({"since": "2031-01-01"}, "column 'since' has '2031-01-01', and .* declares 2000-01-01 to 2029-12-31"),
        ({"since": "2025-01-01"}, r"since = 2025-01-01, seen = 2024-02-06 08:30:00, as 1 of 20 rows, against the rule"),
        ({"sick": "perhaps"}, "column 'sick' has 'perhaps', and .* does not declare it"),
        ({"wage": "12 kg"}, "column 'wage' has '12 kg', and .* declares a number"),
    ],
)
def test_what_is_not_as_declared_is_refused(cells: dict[str, str], message: str, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=message):
        opened(tmp_path, changed(5, **cells))


def test_what_is_not_as_declared_is_clipped_counted_as_other_or_left_out(tmp_path: Path) -> None:
    schema = SCHEMA.replace("range = [0, 100],", 'range = [0, 100], outside = "clip",').replace('"refuse"', '"drop"')
    schema = schema.replace('"cook"],', '"cook"], outside = "other",')
    lines = changed(5, age="120", job="pilot", level="")
    late = changed(7, since="2025-01-01")
    data = opened(tmp_path, [*lines[:7], late[7], *lines[8:]], schema, test="table.csv")
    assert data.x[5, :7].tolist() == [100, 0, 0, 0, 0, 1, 0]
    assert len(data.y) == 19
    assert [remark.partition(": ")[2] for remark in data.remarks] == [
        "column 'age': 2 of 40 cells are not as declared, and became the nearest number in its range",
        "column 'job': 2 of 40 cells are not as declared, and became the category 'other'",
        f"2 of 40 rows break a rule of {tmp_path / 'people.schema.toml'}, and are left out; correct them, or "
        "relax the rule",
    ]


def test_a_mostly_undeclared_column_gets_a_remedy(tmp_path: Path) -> None:
    lines = [f"{20 + row},{('Nurse', 'pilot', 'pilot')[row % 3]},{('no', 'yes')[row // 2 % 2]}" for row in range(30)]
    write(tmp_path, "table.csv", ["age,job,sick", *lines])
    schema = """[columns]
    age = { type = "number", range = [0, 1], outside = "clip" }
    job = { type = "category", categories = ["nurse"], outside = "other" }
    sick = { type = "yes/no" }"""
    write(tmp_path, "people.schema.toml", schema)
    age, job = load(tmp_path, "table", schema="people.schema.toml", label="sick").remarks
    assert "30 of 30 cells" in age
    assert not messages.missing(age, "nearest number", "0 to 1", "unit")
    assert job.endswith('same = { pilot = "nurse" }')


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"label": "smoker"}, "data.dataset.label = 'smoker', and .*toml has label = 'sick'; correct one of them"),
        ({"ignore": ["age"]}, "data.dataset.ignore has 'age', and .* declares it as 'whole number'"),
        ({"keep": ["id"]}, "data.dataset.keep has 'id', and .* declares it as 'identifier'"),
        ({"categorical": ["age"]}, "data.dataset.categorical has 'age', and .* declares it as 'whole number'"),
        ({"kind": "numbers"}, "kind = \"numbers\", and .* declares the label 'sick' as 'category'"),
        ({"missing": "drop"}, 'missing = "drop" is for all columns, and .* says for each'),
        ({"test": "job"}, "data.dataset.test = 'job' cannot be a feature, but .* declares it as 'category'"),
        ({"reading": 1}, "reading = 1"),
    ],
)
def test_experiment_and_schema_may_not_differ(keys: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=message):
        opened(tmp_path, **keys)


def test_the_client_column_may_be_a_feature(tmp_path: Path) -> None:
    """Where the schema declares its column, or `keep` names it."""
    made = opened(tmp_path, client="job")
    assert made.schema is not None
    assert "job = nurse" in made.schema.features
    assert made.clients == ("cook", "nurse")
    write(
        tmp_path, "rows.csv", ["town,age,sick", *(f"{'AB'[row % 2]},{row + 20},{'xy'[row // 10]}" for row in range(20))]
    )
    found = []
    for keep in ([], ["town"]):
        schema = load(tmp_path, "table", path="rows.csv", client="town", keep=keep).schema
        assert schema is not None
        found.append(schema.features)
    assert found == [("age",), ("town = A", "town = B", "age")]


def test_a_schema_need_not_declare_the_owners_that_are_kept(tmp_path: Path) -> None:
    rows = (f"{'BA'[row % 2]},{row + 20},{'xy'[row // 10]}" for row in range(20))
    write(tmp_path, "rows.csv", ["town,age,sick", *rows])
    lines = ['label = "sick"', "[columns]", 'age = { type = "whole number" }']
    write(tmp_path, "rows.toml", [*lines, 'sick = { type = "category", categories = ["x", "y"] }'])
    keys = {"path": "rows.csv", "schema": "rows.toml", "client": "town"}
    assert load(tmp_path, "table", **keys).schema.features == ("age",)
    made = load(tmp_path, "table", **keys, keep=["town"])
    assert made.schema.features == ("age", "town = A", "town = B")
    assert made.clients == ("A", "B")
    with pytest.raises(SettingError, match="keep has 'sex', and"):
        load(tmp_path, "table", **keys, keep=["sex"])


def test_experiment_and_schema_may_agree(tmp_path: Path) -> None:
    assert opened(tmp_path, label="Sick", ignore=["id"], keep=["age"], categorical=["job"]).sha256 == (
        opened(tmp_path).sha256
    )


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (("[columns]", "[colums]"), r"has no table \[columns\]"),
        (("label =", "lable ="), "toml: lable: unknown key of schemas; did you mean 'label'"),
        (('label = "sick"', 'label = "sic"'), "label = 'sic' is not a column; did you mean 'sick'"),
        (('"whole number"', '"wholenumber"'), "column 'age': type 'wholenumber' is not known; did you mean 'whole"),
        (("range = [0, 100]", "rang = [0, 100]"), "column 'age': rang: unknown key of type 'whole number'; did you"),
        (("range = [0, 100]", "range = [100, 0]"), "column 'age': range must be"),
        (("range = [0, 100]", 'range = ["0", "100"]'), "column 'age': range.0: expected a valid number, got '0'"),
        (('"2000-01-01", "2029-12-31"', '"long ago", "today"'), "column 'since': range: expected .* got .'long ago'"),
        (('"smith", ', '"cook ", '), "column 'job': categories 'cook ' and 'cook' are equivalent"),
        (('from = "job"', 'from = "jobs"'), "column 'level': from = 'jobs' is not a column .* did you mean 'job'"),
        (("nurse = 2, ", ""), "column 'level': cells lacks 'nurse' of 'job'"),
        (("since <= seen", "since <= saw"), "refers to a column 'saw'"),
        (("since <= seen", "since <="), "the rule 'since <=' has 'its end' where"),
        (("sick = {", "sick : {"), "is not valid TOML: .*line 16"),
        (('{ type = "identifier" }', '"identifier"'), "column 'id' is 'identifier'; expected its type"),
        (("id = {", "idd = {"), "has a column 'id', which .* does not declare .did you mean 'idd'"),
    ],
)
def test_errors_in_a_schema_are_named(change: tuple[str, str], message: str, tmp_path: Path) -> None:
    assert change[0] in SCHEMA
    with pytest.raises(SettingError, match=message):
        opened(tmp_path, schema=SCHEMA.replace(*change))


def test_names_and_categories_are_any_text(tmp_path: Path) -> None:
    name, job = 'Grö"ße = 1.5 #\U0001f600', "it's, [a]\n= b"
    quoted = json.dumps(name, ensure_ascii=False)
    rows = [f'{each},"{(job, "x")[each % 2]}",{"ab"[each % 2]}' for each in range(8)]
    write(tmp_path, "table.csv", [f'"{name.replace(chr(34), 2 * chr(34))}",a.b,y', *rows])
    schema = (
        f'label = "y"\nrules = [\'`{name}` < 9\']\n[columns]\n{quoted} = {{ type = "whole number", range = [0, 9] }}'
    )
    schema += f'\n"a.b" = {{ type = "category", categories = ["x", {json.dumps(job)}] }}'
    schema += '\ny = { type = "category", categories = ["a", "b"] }\n'
    write(tmp_path, "own.toml", schema)
    data = load(tmp_path, "table", schema="own.toml")
    assert data.schema is not None
    assert data.schema.features == (name, "a.b = x", f"a.b = {job}")


def test_ambiguous_dates_need_a_format(tmp_path: Path) -> None:
    lines = [line.replace(f"2020-01-{each + 1:02}", f"0{each % 9 + 1}/04/2020") for each, line in enumerate(LINES)]
    with pytest.raises(SettingError, match=r'two dates.*format = "DD/MM/YYYY"'):
        opened(tmp_path, lines)
    data = opened(
        tmp_path, lines, SCHEMA.replace('since = { type = "date",', 'since = { type = "date", format = "MM/DD/YYYY",')
    )
    assert "2020-09-04" in table_of(data)["since"]


@pytest.mark.ci
def test_a_run_records_what_was_declared(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [HEAD, *LINES])
    schema = write(tmp_path, "people.schema.toml", SCHEMA)
    dataset = {"name": "table", "path": str(tmp_path / "table.csv"), "schema": str(schema)}
    experiment = Experiment(
        data={"dataset": dataset, "clients": 2, "partition": "iid", "standardise": True},
        model={"name": "logistic"},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
    )
    assert run(experiment, tmp_path / "run").state == "completed"
    columns = json.loads((tmp_path / "run" / "columns.json").read_text())
    age = next(column for column in columns["columns"] if column["name"] == "age")
    assert {name: age[name] for name in ("low", "high", "declared", "gaps")} == {
        "low": 0,
        "high": 100,
        "declared": True,
        "gaps": True,
    }
    assert columns["rules"] == ["since <= seen", 'when job = "nurse" then level = 2']
    assert np.allclose(age["mean"], [50, 0])
    rows = {row[0]: row[1:] for row in column_rows(RunFolder.read(tmp_path / "run"))}
    assert (rows["age"][0], rows["age"][-1]) == ("whole number", "2 features")
    assert (rows["job"][0], rows["job"][-1]) == ("category", "4 features")
    assert rows["level"][-1] == "follows from job"
    report = write_report(tmp_path / "run").read_text("utf-8")
    assert "<code>since &lt;= seen</code>; <code>when job = &#34;nurse&#34; then level = 2</code>." in report


def test_every_training_row_has_an_owner(tmp_path: Path) -> None:
    rows = [f"{each},{'ab'[each % 2]},{('no', 'yes')[each // 6]}" for each in range(12)]
    schema = 'client = "ward"\nlabel = "y"\n[columns]\nx = { type = "number" }\ny = { type = "yes/no" }\n'
    write(tmp_path, "own.toml", schema)
    write(tmp_path, "table.csv", ["x,ward,y", *rows])
    assert load(tmp_path, "table", schema="own.toml").clients == ("a", "b")
    write(tmp_path, "table.csv", ["x,ward,y", *rows, "7,?,no", "8,?,no", "9,?,yes", "9,?,yes"])
    with pytest.raises(SettingError, match=r"column 'ward'.*owns.*\('\?'\)"):
        load(tmp_path, "table", schema="own.toml")


def test_the_decimal_mark_of_a_schema_applies_to_ambiguous_files(tmp_path: Path) -> None:
    """A file that shows its own mark is read by that."""
    schema = (
        'label = "y"\n{}[columns]\na = {{ type = "number" }}\nb = {{ type = "number" }}\ny = {{ type = "yes/no" }}\n'
    )
    rows = [f"{each % 8 + 1}.{each:03};{{}};{('no', 'yes')[each % 2]}" for each in range(12)]
    write(tmp_path, "open.csv", ["a;b;y", *(row.format(7) for row in rows)])
    write(tmp_path, "shown.csv", ["a;b;y", *(row.format("2.5") for row in rows)])
    write(tmp_path, "none.toml", schema.format(""))
    write(tmp_path, "comma.toml", schema.format('decimal = ","\n'))
    with pytest.raises(SettingError, match=r'set decimal = "."'):
        load(tmp_path, "table", path="open.csv", schema="none.toml")
    assert load(tmp_path, "table", path="open.csv", schema="comma.toml").x[:, 0].min() >= 1000
    assert load(tmp_path, "table", path="shown.csv", schema="comma.toml").x[:, 0].max() < 9


@pytest.mark.ci
def test_the_date_format_is_inferred_from_all_cells(tmp_path: Path) -> None:
    # Only the last cell of each column shows that the month comes first, so a sample would nearly always miss it.
    times = [f"04/{1 + row % 12:02}/2024 {row // 720:02}:{row // 12 % 60:02}" for row in range(6000)]
    times.append("04/13/2024 00:00")
    names = ("ordered", "sent", "paid")
    rows = [f"{time},{time},{time},{'ab'[row % 2]}" for row, time in enumerate(times)]
    write(tmp_path, "table.csv", [",".join([*names, "y"]), *rows])
    dates = [f'{name} = {{ type = "date and time", range = ["2024-01-01", "2024-12-31"] }}' for name in names]
    label = 'y = { type = "category", categories = ["a", "b"] }'
    write(tmp_path, "orders.schema.toml", ['label = "y"', "[columns]", *dates, label])

    data = load(tmp_path, "table", schema="orders.schema.toml")
    assert data.schema.form.cells == dict.fromkeys(names, "MM/DD/YYYY")
