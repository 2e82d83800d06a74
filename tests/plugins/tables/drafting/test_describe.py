"""`fedgen describe` drafts a schema that a person would write, and that reads the table it was drafted from."""

import csv
import re
import tomllib
from datetime import date
from io import StringIO
from pathlib import Path

import numpy as np
import pytest
from data_files import load, write
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from messages import missing
from paths import ROOT

from fedgen.errors import SettingError
from fedgen.files.categories import reading
from fedgen.plugins.tables.cells import cells_of, file_cells
from fedgen.plugins.tables.drafting import draft as describe
from fedgen.plugins.tables.drafting.describe import describe_data
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.server.cli import main

GRADES = {"none": 0, "school": 1, "college": 3}
KIN = {"Husband": ("married", "Male"), "Wife": ("married", "Female"), "Child": ("single", ""), "Widow": ("widowed", "")}


def people(rows: int = 600) -> list[str]:
    """A table with a column that follows from another one, rules, a scale, gaps, zeros and a code."""
    random = np.random.default_rng(0)
    lines = ["member id,born,age,grade,years,kin,state,sex,smoker,packs,admitted,left,stars,zip,note,sick"]
    for row in range(rows):
        grade = [*GRADES][row % 3]
        kin = [*KIN][random.integers(4)]
        state, sex = KIN[kin]
        smoker = ("no", "yes")[random.integers(2)]
        day = int(random.integers(1, 25))
        cells = [
            f"M{row:05}",
            str(random.integers(1934, 2008)),
            "" if row % 50 == 7 else str(random.integers(17, 91)),
            *(grade, str(GRADES[grade]), kin, state, sex or ("Male", "Female")[row % 2]),
            *(smoker, str(random.integers(1, 40)) if smoker == "yes" else "0"),
            *(f"{day:02}.03.2024", f"{day + random.integers(0, 5):02}.03.2024"),
            *(
                str(random.integers(1, 6)),
                ("01234", "88400")[row % 2],
                f"text {row}",
                ("no", "yes")[random.integers(2)],
            ),
        ]
        lines.append(",".join(cells))
    return lines


@pytest.mark.ci
def test_a_draft_has_the_expected_declarations(tmp_path: Path) -> None:
    assert tomllib.loads(str(draft_schema(write(tmp_path, "people.csv", people())))) == {
        "label": "sick",
        "rules": [
            "admitted <= left",
            'when smoker = "no" then packs = 0',
            'when smoker = "yes" then packs != 0',
            'when kin = "Wife" then sex = "Female"',
            'when kin = "Husband" then sex = "Male"',
        ],
        "columns": {
            "member id": {"type": "identifier"},
            "born": {"type": "whole number", "range": [1930, 2009]},
            "age": {"type": "whole number", "range": [0, 100], "missing": "mark"},
            "grade": {"type": "category", "categories": ["college", "none", "school"]},
            "years": {"from": "grade", "cells": {"none": 0, "school": 1, "college": 3}},
            "kin": {"type": "category", "categories": ["Child", "Husband", "Widow", "Wife"]},
            "state": {
                "from": "kin",
                "cells": {"Child": "single", "Husband": "married", "Widow": "widowed", "Wife": "married"},
            },
            "sex": {"type": "category", "categories": ["Female", "Male"]},
            "smoker": {"type": "yes/no"},
            "packs": {"type": "whole number", "range": [0, 50]},
            "admitted": {"type": "date", "range": ["2024-01-01", "2024-12-31"], "format": "DD.MM.YYYY"},
            "left": {"type": "date", "range": ["2024-01-01", "2024-12-31"], "format": "DD.MM.YYYY"},
            "stars": {"type": "whole number", "range": [1, 5]},
            "zip": {"type": "category", "categories": ["01234", "88400"]},
            "note": {"type": "text"},
            "sick": {"type": "yes/no"},
        },
    }


def test_a_wide_table_is_not_searched_for_relations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(describe, "MAX_RELATED_COLUMNS", 3)
    draft = str(draft_schema(write(tmp_path, "people.csv", people())))
    assert "rules" not in tomllib.loads(draft)
    assert "not searched among more than 3 columns" in draft


@pytest.mark.release
def test_a_sample_of_cells_gives_the_same_draft_as_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of columns with many different cells; prices with groups of digits are plain only where another column tells."""
    head, *rows = people()
    lines = [f"{head};price;time".replace(",", ";")]
    lines += [f"{row};{each % 7 + 1}.{each:03};{each / 8:.2f}".replace(",", ";") for each, row in enumerate(rows)]
    path = write(tmp_path, "people.csv", lines)
    whole = str(draft_schema(path, "sick"))
    assert 'price = { type = "number"' in whole
    monkeypatch.setattr(describe, "SAMPLING_THRESHOLD", 10)
    monkeypatch.setattr(describe, "SAMPLE_SIZE", 5)
    assert str(draft_schema(path, "sick")) == whole


@pytest.mark.parametrize(
    ("labels", "classes"),
    [(["ja", "nein", "Ja"], {"Ja", "nein"}), (["1.0", "2.0"], {"1", "2"}), (["M", "F"], {"M", "F"})],
)
def test_a_run_and_a_draft_have_the_same_classes(labels: list[str], classes: set[str], tmp_path: Path) -> None:
    rows = [f"{row * 7 % 23},{labels[row % len(labels)]}" for row in range(60)]
    write(tmp_path, "own.toml", str(draft_schema(write(tmp_path, "table.csv", ["age,label", *rows]), "label")))
    assert {*load(tmp_path, "table").classes} == {*load(tmp_path, "table", schema="own.toml").classes} == classes


def test_six_digit_birth_dates_are_not_identifiers(tmp_path: Path) -> None:
    rows = [f"{1 + row % 28:02}{1 + row % 12:02}{30 + row},{row % 2}" for row in range(60)]
    path = write(tmp_path, "table.csv", ["date_of_birth,y", *rows])
    assert 'date_of_birth = { type = "date"' in str(draft_schema(path))


def test_unique_numbers_get_a_remark(tmp_path: Path) -> None:
    rows = [f"{790_000_000 + 7919 * each},{each % 2}" for each in range(120)]
    text = str(draft_schema(write(tmp_path, "table.csv", ["contact,y", *rows])))
    assert 'set type = "identifier"' in text


@pytest.mark.release
def test_a_rule_that_few_rows_break_is_a_comment(tmp_path: Path) -> None:
    lines = people(2000)
    place = next(place for place, line in enumerate(lines) if "Husband" in line)
    lines[place] = lines[place].replace("Male", "Female")
    text = str(draft_schema(write(tmp_path, "people.csv", lines)))
    husbands = sum("Husband" in line for line in lines)
    assert f"""\n  # 'when kin = "Husband" then sex = "Male"',  # 1 of {husbands} rows break it\n""" in text


@pytest.mark.ci
def test_the_command_prints_a_draft_or_writes_a_new_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write(tmp_path, "people.csv", [line.replace("member id", "client", 1) for line in people(60)])
    assert main(["describe", "people.csv", "--label", "Stars"]) == 0
    printed = capsys.readouterr().out
    assert {name: tomllib.loads(printed)[name] for name in ("label", "client")} == {
        "label": "stars",
        "client": "client",
    }
    assert main(["describe", "people.csv", "--label", "stars", "--out", "own.toml"]) == 0
    assert (tmp_path / "own.toml").read_text("utf-8") == printed
    assert main(["describe", "people.csv", "--out", "own.toml"]) == 2
    assert main(["describe", "people.csv", "--label", "client"]) == 2
    assert not missing(capsys.readouterr().err, "column 'client'", "labels and the owners")
    assert main(["describe", "people.csv", "--label", "star"]) == 2
    assert not missing(capsys.readouterr().err, "people.csv has no column 'star'", "'stars'")


def test_open_points_of_a_draft_must_be_decided_before_it_is_used(tmp_path: Path) -> None:
    """Days that can be read in two ways, and a table without a plausible label."""
    rows = [f"0{each % 9 + 1}/04/2024,{each * 1.5}" for each in range(40)]
    path = write(tmp_path, "table.csv", ["seen,dose", *rows])
    text = str(draft_schema(path))
    assert """# label = "..."  # name it: the last column 'dose' has 40 different numbers\n""" in text
    write(tmp_path, "own.toml", text)
    with pytest.raises(SettingError, match=r"column 'seen': format: expected .*, got 'DD/MM/YYYY or MM/DD/YYYY'"):
        load(tmp_path, "table", schema="own.toml")
    write(tmp_path, "own.toml", text.replace(" or MM/DD/YYYY", ""))
    with pytest.raises(SettingError, match="names no label"):
        load(tmp_path, "table", schema="own.toml")
    assert load(tmp_path, "table", schema="own.toml", label="dose").kind == "numbers"


VALUES = {
    "numbers": st.floats(-1e3, 1e3, allow_subnormal=False).map(lambda number: f"{number:.3f}"),
    "whole": st.integers(-50, 5000).map(str),
    "gaps": st.integers(0, 9).map(lambda number: str(number or "")),
    "days": st.dates(date(1950, 1, 1), date(2034, 1, 1)).map(str),
    "answers": st.sampled_from(["ja", "nein"]),
    "texts": st.sampled_from(["a b", "it's", 'say "x"', "a\nb", "=1", "Zoë", "\U0001f600", "?", ""]),
}
NAMES = st.text(st.characters(codec="utf-8", exclude_categories=["Cc", "Z", "Cf"]), min_size=2, max_size=8)


@pytest.mark.release
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=25, deadline=None)
@given(st.data())
def test_every_draft_reads_its_own_table(tmp_path: Path, data: st.DataObject) -> None:
    """All cells come back as the file has them, under any names; missing ones, and marks that the draft names as no
    answer, may come back as nothing, and texts of fewer than five rows come back as "other"."""
    kinds = data.draw(st.lists(st.sampled_from([*VALUES]), min_size=1, max_size=4))
    columns = {
        f"{data.draw(NAMES)}{place}": data.draw(st.lists(VALUES[kind], min_size=30, max_size=30))
        for place, kind in enumerate(kinds)
    }
    written_by = StringIO()
    lines = csv.writer(written_by, lineterminator="\n")
    lines.writerow([*columns, "a feature", "label"])
    lines.writerows(zip(*columns.values(), range(30), ["p", "q"] * 15, strict=True))
    path = write(tmp_path, "table.csv", written_by.getvalue())
    draft = str(draft_schema(path, "label"))
    write(tmp_path, "own.toml", draft)
    marks = {
        name: {reading(cell): other for cell, other in keys.get("same", {}).items()}
        for name, keys in tomllib.loads(draft)["columns"].items()
    }
    made = load(tmp_path, "table", schema="own.toml")
    assert made.schema is not None
    assert made.places is not None
    table = cells_of(made.schema, made.x.numpy(), made.y.numpy())
    for (name, cells), kind in zip(columns.items(), kinds, strict=True):
        if kind == "texts":
            read = [*map(read_alike, cells)]
            cells = ["other" if cell and read.count(cell) < 5 else cell for cell in read]
        if name in table:
            back = file_cells(table[name])
            meant = [marks[name].get(reading(cells[place]), cells[place]) for place in made.places.numbers]
            assert [*map(read_alike, back)] == [*map(read_alike, meant)]


def read_alike(cell: object) -> str:
    """A cell as a person reads it."""
    return "" if cell in ("", "?") else reading(f"{cell:.3f}" if isinstance(cell, float) else str(cell))


def test_the_documented_schema_reads_its_table(tmp_path: Path) -> None:
    root = ROOT
    text = (root / "docs/reference/table-files.md").read_text("utf-8")
    (schema,) = (block for block in re.findall("^```toml\n(.*?)^```$", text, re.M | re.S) if "[columns]" in block)
    write(tmp_path, "own.toml", schema)
    made = load(root / "examples", "table", path="patients.csv", schema=str(tmp_path / "own.toml"))
    assert made.schema is not None
    assert made.schema.features == (
        *("age", "age is missing", "pressure", "smoker", "ward = day", "ward = heart", "ward = kidney", "ward = other"),
    )
    assert len(made.clients) == 6


@pytest.mark.parametrize("cells", [["7"], ["7,5"], ["7 kg"], ["heart"], ["yes"], ["2024-01-01"], ["08:30"], ["7", ""]])
def test_a_column_with_one_value_is_the_same_with_a_drafted_schema(cells: list[str], tmp_path: Path) -> None:
    rows = [f"{20 + row * 7 % 40};{cells[row % len(cells)]};{'ny'[row % 2]}" for row in range(60)]
    path = write(tmp_path, "table.csv", ["age;only;sick", *rows])
    write(tmp_path, "own.toml", str(draft_schema(path, "sick")))
    alone, declared = (load(tmp_path, "table", **each) for each in ({"missing": "mark"}, {"schema": "own.toml"}))
    assert alone.schema is not None
    assert declared.schema is not None
    assert declared.schema.features == alone.schema.features
    cells_by_column = cells_of(declared.schema, declared.x.numpy(), declared.y.numpy())
    assert len(cells) > 1 or {*cells_by_column["only"].astype(str).tolist()} == {*cells}, "synthetic rows have it"


def with_split_column(folder: Path, cells: list[str]) -> Path:
    rows = [f"{row * 7 % 23},{cells[row % len(cells)]},{'ab'[row % 2]}" for row in range(60)]
    return write(folder, "t.csv", ["x,split,y", *rows])


@pytest.mark.parametrize("role", ["label", "client"])
def test_a_column_with_a_named_role_is_not_the_test_column(role: str, tmp_path: Path) -> None:
    path = with_split_column(tmp_path, ["train", "train", "test"])
    assert describe_data(path, **{role: "split"}).draft.roles == {"label": "y", role: "split"}


@pytest.mark.parametrize(
    ("cells", "test"),
    [
        (["train", "test"], "split"),
        (["Train", "train", "TRAIN", "test"], "split"),
        (["Train", "train", "test", "bus", "car"], None),
    ],
)
def test_the_test_column_is_recognised_by_all_its_cells(cells: list[str], test: str | None, tmp_path: Path) -> None:
    assert draft_schema(with_split_column(tmp_path, cells)).roles.get("test") == test


@pytest.mark.parametrize(("name", "cells"), [("split", ["train", "train", "test"]), ("client", ["north", "south"])])
def test_a_table_without_a_label_may_end_with_its_split_or_owner(name: str, cells: list[str], tmp_path: Path) -> None:
    rows = [f"{row * 7 % 23},{row * 1.37:.2f},{cells[row % len(cells)]}" for row in range(60)]
    description = describe_data(write(tmp_path, "t.csv", [f"x,y,{name}", *rows]))
    assert "label" not in description.draft.roles
    assert description.remarks[0].startswith("name it: ")
    assert [column.name for column in description.overview] == ["x", "y", name]

    with pytest.raises(SettingError, match="no column besides those of the owners or the split"):
        describe_data(write(tmp_path, "one.csv", [name, *cells]))
