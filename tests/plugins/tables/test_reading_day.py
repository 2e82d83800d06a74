"""The century of a two-digit year follows from the day on which a table is read."""

import json

import pytest

import fedgen
from fedgen.files.reading_day import reading_on
from fedgen.plugins.tables.dates import dates_of


@pytest.mark.parametrize("name", ["born", "patient_dob", "DateOfBirth", "Geburtsdatum"])
@pytest.mark.parametrize("cell", ["13.03.27", "13-Mar-27", "03/13/27"])
@pytest.mark.parametrize(("today", "year"), [("2027-01-01", 1927), ("2027-03-12", 1927), ("2027-03-13", 2027)])
def test_a_birth_is_never_after_today(name, cell, today, year):
    with reading_on(today):
        values = dates_of([cell, cell.replace("27", "50")], name).values
    assert int(2000 + values[cell]) == year


def test_another_date_may_be_later_in_this_year():
    with reading_on("2027-01-01"):
        values = dates_of(["13.03.27", "13.03.28"], "visit").values
    assert [int(2000 + value) for value in values.values()] == [2027, 1928]


@pytest.fixture
def births(tiny, tmp_path):
    rows = [f"13.03.{20 + row},{row % 7},{'ny'[row % 2]}" for row in range(60)]
    (tmp_path / "table.csv").write_text("\n".join(["born,dose,sick", *rows]))
    return tiny(data={"dataset": {"name": "table", "path": str(tmp_path / "table.csv")}, "clients": 4})


@pytest.mark.ci
@pytest.mark.parametrize("has_recorded_day", [True, False])
def test_a_stored_run_reads_its_table_as_on_its_first_day(births, has_recorded_day, tmp_path):
    whole = fedgen.run(births, tmp_path / "whole")
    fedgen.run(births.replace(federation={"rounds": 1}), tmp_path / "run")
    if not has_recorded_day:
        path = tmp_path / "run/environment.json"
        environment = json.loads(path.read_text())
        environment["started"] = environment.pop("reading_day") + "T00:00:00+00:00"
        path.write_text(json.dumps(environment))
    with reading_on("2031-06-15"):
        assert fedgen.resume(tmp_path / "run", rounds=2).sha256 == whole.sha256
        assert fedgen.run(births, tmp_path / "later").sha256 != whole.sha256


@pytest.mark.release
def test_the_later_runs_of_a_study_read_its_table_as_the_first_did(births, tmp_path):
    fedgen.sweep(births, out=tmp_path / "study", seeds=1)
    with reading_on("2031-06-15"):
        study = fedgen.sweep(births, out=tmp_path / "study", seeds=2)
    first, second = (json.loads((run.folder / "environment.json").read_text())["data"] for run in study.runs)
    assert first["sha256"] == second["sha256"]
