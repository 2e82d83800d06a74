"""A study whose clients are judged on samples of their own shows how the worst of them do."""

import csv
import re
from pathlib import Path

import pytest
from studies import SMALL, play_here

from fedgen import Experiment, Study, sweep
from fedgen.server.cli import main

pytestmark = pytest.mark.usefixtures("empty_pdfs")

WORST, IN_WORDS = "client_worst_tenth_accuracy", "client worst tenth accuracy (%)"


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Study:
    tables = SMALL | {"data": SMALL["data"] | {"client_test": 0.2}, "federation": {"rounds": 2, "cohort": 6}}
    with pytest.MonkeyPatch.context() as patch:
        play_here(patch)
        return sweep(
            Experiment(**tables),
            out=tmp_path_factory.mktemp("clients") / "study",
            grid={"aggregation.rule": ["mean", "median"]},
        )


@pytest.mark.ci
def test_the_worst_clients_stand_beside_the_leading_metric(study: Study) -> None:
    heads = ["rule", "accuracy (%)", IN_WORDS, "runs"]
    assert re.split("  +", str(study).splitlines()[0]) == heads
    assert study.card().table[0] == heads
    for name in ("compare.html", "table.md", "table.txt"):
        text = (study.folder / name).read_text()
        assert IN_WORDS in text
        assert WORST not in text
    with (study.folder / "table.csv").open(newline="") as file:
        first = next(csv.DictReader(file))
    assert float(first[WORST]) == study.runs[0].metrics[WORST]


@pytest.mark.ci
def test_figures_and_the_paper_table_show_only_the_leading_metric(study: Study) -> None:
    drawn = {path.name.partition("-")[0] for path in (study.folder / "figures").iterdir()}
    assert drawn == {"accuracy"}
    text = (study.folder / "paper.tex").read_text()
    assert "worst" not in text
    assert study.table().metrics == ("accuracy",)


@pytest.mark.ci
def test_compare_shows_the_worst_clients_unless_a_metric_is_requested(
    study: Study, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["compare", str(study.folder), "--out", str(tmp_path / "all")]) == 0
    assert IN_WORDS in capsys.readouterr().out
    assert {path.name.partition("-")[0] for path in (tmp_path / "all/figures").iterdir()} == {"accuracy"}
    assert main(["compare", str(study.folder), "--metric", "accuracy"]) == 0
    assert IN_WORDS not in capsys.readouterr().out
    assert main(["compare", str(study.folder), "--metric", IN_WORDS.removesuffix(" (%)")]) == 0
    assert IN_WORDS in capsys.readouterr().out
