"""Questions about the rows of all: the answer is that of the table, and small groups or noise protect its people."""

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import sites
from messages import missing
from paths import ROOT

import fedgen
from fedgen import Experiment
from fedgen.errors import SettingError
from fedgen.wire import bundle

PATIENTS = ROOT / "examples" / "patients.csv"
SCHEMA = """
label = "diabetes"
client = "hospital"
[columns]
age = { type = "whole number", range = [0, 120] }
pressure = { type = "whole number", range = [50, 250] }
smoker = { type = "yes/no" }
ward = { type = "category", categories = ["day", "heart", "kidney"] }
diabetes = { type = "yes/no" }
"""


def answer(folder: Path, privacy: dict[str, Any] | None = None, **question: Any) -> list[list[Any]]:
    (folder / "schema.toml").write_text(SCHEMA)
    table = {"name": "table", "path": str(PATIENTS), "schema": str(folder / "schema.toml"), "test": str(PATIENTS)}
    experiment = Experiment(
        data={"dataset": table, "clients": 6, "validation": 0.0, "partition": "natural"},
        training={"method": {"name": "question", "smallest": 2, **question}},
        privacy=privacy or {},
        runtime={"backend": "serial"},
    )
    result = fedgen.run(experiment, folder / "run")
    assert result.state == "completed"
    (line,) = (folder / "run" / "exhibits.jsonl").read_text().splitlines()
    return [*json.loads(line)["rows"]]


def rows() -> dict[str, np.ndarray[Any, Any]]:
    with PATIENTS.open() as file:
        table = [*csv.DictReader(file)]
    return {name: np.array([row[name] for row in table]) for name in table[0]}


@pytest.mark.ci
def test_answers_match_the_pooled_table(tmp_path: Path) -> None:
    table = rows()
    age, pressure = (table[name].astype(float) for name in ("age", "pressure"))
    for place, sums in enumerate((None, "secure")):
        folder = tmp_path / str(place)
        folder.mkdir()

        def asked(folder: Path = folder, sums: str | None = sums, **question: Any) -> Any:
            (folder / question["ask"]).mkdir()
            return answer(folder / question["ask"], {"sums": sums}, **question)

        assert asked(ask="count")[0] == ["all", len(age)]
        (name, column, mean, deviation, count), *_ = asked(ask="mean", columns=["age"])
        assert (name, column, count) == ("all", "age", len(age))
        assert (mean, deviation) == pytest.approx((age.mean(), age.std()), rel=1e-3)
        assert asked(ask="correlation", columns=["age", "pressure"])[0][2] == pytest.approx(
            np.corrcoef(age, pressure)[0, 1], abs=1e-3
        )
        older = asked(ask="histogram", columns=["ward"], where=["age >= 60", "smoker = yes"])
        expected = table["ward"][(age >= 60) & (table["smoker"] == "yes")]
        counted = {line[1]: line[2] for line in older if line[0] == "all"}
        assert counted["heart"] == np.count_nonzero(expected == "heart")


@pytest.mark.ci
def test_small_groups_are_withheld(tmp_path: Path) -> None:
    lines = answer(tmp_path, ask="count", smallest=50)
    _, by_hospital = np.unique(rows()["hospital"], return_counts=True)
    assert lines[0] == ["all", int(by_hospital[by_hospital >= 50].sum())]
    assert [line[1] for line in lines[1:]] == [int(n) if n >= 50 else "under 50" for n in by_hospital]


@pytest.mark.ci
def test_noise_is_in_the_ledger(tmp_path: Path) -> None:
    lines = answer(tmp_path, ask="mean", columns=["age"], epsilon=2.0)
    age = rows()["age"].astype(float)
    assert [line[0] for line in lines] == ["all"], "single participants have a part of the noise"
    assert lines[0][2] == pytest.approx(age.mean(), abs=10)
    assert lines[0][2] != pytest.approx(age.mean(), abs=1e-9)
    spent = json.loads((tmp_path / "run" / "privacy.json").read_text())
    assert spent["epsilon"]["sample"] == pytest.approx(2.0, rel=0.01)


@pytest.mark.ci
def test_a_participant_sets_the_minimum_group_size(tmp_path: Path) -> None:
    (tmp_path / "test.csv").write_text(PATIENTS.read_text())
    table = {"name": "table", "path": str(tmp_path / "test.csv")}

    def reported(**question: Any) -> Any:
        method = {"name": "question", **question}
        offer = sites.offer_to(sites.NAMES, table, training={"method": method}, model={})
        there = sites.site(tmp_path, "basel", data="test.csv")
        return there.answer(bundle({"kind": "offer", "offer": offer.record()}, {}), {"client": 0}).reply

    assert reported()["samples"] == 240
    assert not missing(reported(smallest=9)["refused"], "9 rows", "allow.smallest_group = 10")


@pytest.mark.parametrize(
    ("question", "why"),
    [
        ({"ask": "mean", "columns": ["agee"]}, "no column 'agee'; did you mean 'age'"),
        ({"ask": "mean", "columns": ["ward"]}, "column 'ward' has no numbers"),
        ({"ask": "correlation", "columns": ["age"]}, "'correlation' needs 2 columns, but 1 are given"),
        ({"ask": "count", "where": ["age > old"]}, "'age' has numbers, and 'old' is not a number"),
    ],
)
def test_what_cannot_be_answered_is_refused(question: dict[str, Any], why: str, tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=why):
        answer(tmp_path, **question)
