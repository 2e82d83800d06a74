"""The runs that validation has chosen go on alone, and stay the chosen ones."""

import csv
import json
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from studies import SMALL, play_here

from fedgen import Experiment, Observer, Study, resume, sweep
from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.run.result import RunStopped
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.tracking.record import RoundRecord

pytestmark = pytest.mark.usefixtures("empty_pdfs")


class Stopping(Observer):
    """Asks for a stop, as Ctrl-C does, after the fourth round."""

    def round(self, record: RoundRecord) -> None:
        if record.round == 3:
            signal.raise_signal(signal.SIGINT)


EXPERIMENT = Experiment(
    **SMALL | {"data": SMALL["data"] | {"validation": 0.2}, "federation": {"rounds": 2, "cohort": 6}}
)
GRID = {"training.proximal": [0.0, 0.1], "training.optimizer.lr": [0.0001, 0.1, 0.2]}
OVER = ["training.optimizer.lr"]


@pytest.fixture(autouse=True, scope="module")
def _here() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        play_here(patch)
        yield


def study(folder: Path, experiment: Experiment = EXPERIMENT, **select: Any) -> Study:
    return sweep(experiment, out=folder, grid=GRID, select={"over": OVER, **select})


def lengths(study: Study) -> dict[str, int]:
    return {run.folder.name: len(run.points["accuracy"]) for run in study.runs}


@pytest.fixture(scope="module")
def grown(_here: None, tmp_path_factory: pytest.TempPathFactory) -> tuple[Study, Study]:
    """A study, and the same after its chosen runs went on from 2 to 5 rounds."""
    folder = tmp_path_factory.mktemp("chosen") / "study"
    return study(folder), study(folder, rounds=5)


@pytest.mark.release
def test_only_selected_runs_continue(grown: tuple[Study, Study]) -> None:
    before, after = grown
    chosen = {run.folder.name for run in before.selected}
    assert len(chosen) == 2
    assert {*lengths(before).values()} == {2}
    assert {name for name, rounds in lengths(after).items() if rounds == 5} == chosen
    assert {run.folder.name for run in after.selected} == chosen
    assert after.state == "completed"


@pytest.mark.ci
def test_tables_have_the_last_rounds_of_chosen_runs(
    grown: tuple[Study, Study], capsys: pytest.CaptureFixture[str]
) -> None:
    _, after = grown
    table = after.table()
    assert [*table.names.values()] == ["proximal", "lr"]
    for row in table.rows:
        (run,) = [run for run in after.runs if run.folder == row.runs[0].folder]
        assert row.estimates["accuracy"].mean == run.points["accuracy"][4][1]
    assert table.choice is not None
    sentence = table.choice.sentences[0]
    assert "0.0001, 0.1, 0.2 by validation accuracy" in sentence
    assert sentence.endswith(", after 2 of 5 rounds.")
    assert sentence in (after.folder / "compare.html").read_text()
    capsys.readouterr()
    assert main(["compare", str(after.folder)]) == 0
    assert sentence in capsys.readouterr().err
    with (after.folder / "runs.csv").open(newline="") as file:
        found = [(line["chosen"], line["federation.rounds"]) for line in csv.DictReader(file)]
    assert sorted(found) == [("no", "2")] * 4 + [("yes", "5")] * 2


@pytest.mark.ci
def test_a_continued_run_has_the_hash_of_an_uninterrupted_one(grown: tuple[Study, Study], tmp_path: Path) -> None:
    run = grown[1].selected[0]
    whole = main(["run", str(run.folder / "resolved.toml"), "--out", str(tmp_path / "whole")])
    first, second = (json.loads((each / "result.json").read_text()) for each in (run.folder, tmp_path / "whole"))
    assert (whole, first["rounds"], first["sha256"]) == (0, 5, second["sha256"])


@pytest.mark.release
def test_a_chosen_run_that_was_stopped_stays_chosen(grown: tuple[Study, Study], tmp_path: Path) -> None:
    """And the others do not stand beside it with fewer rounds."""
    before = study(tmp_path / "study")
    first, second = before.selected
    with pytest.raises(RunStopped):
        resume(first.folder, rounds=5, observers=[Stopping()])
    replace(before.index, select={**(before.index.select or {}), "rounds": 5}).write()
    found = Study.open(before.folder)
    assert [(run.folder, run.state) for run in found.selected] == [
        (first.folder, "stopped"),
        (second.folder, "stopped"),
    ]
    assert str(study(before.folder, rounds=5)) == str(grown[1])


@pytest.mark.release
def test_the_table_shows_the_rounds_that_the_current_command_asks_for(
    grown: tuple[Study, Study], tmp_path: Path
) -> None:
    """Also of one without more rounds, after one that had them; and in a new folder."""
    before, after = grown
    new = study(tmp_path / "new", rounds=5)
    assert str(new) == str(after)
    fewer = study(new.folder)
    assert str(fewer).partition("Warning")[0] == str(before).partition("Warning")[0]
    assert fewer.warnings == (), "the two chosen runs have learned since"
    assert lengths(fewer) == lengths(new), "nothing is played again"


def test_invalid_numbers_of_rounds_are_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=r"sweep\.select\.rounds = 2: .* more than federation\.rounds = 2"):
        study(tmp_path / "study", rounds=2)
    select = {"over": OVER, "rounds": 9}
    with pytest.raises(SettingError, match=r"federation\.rounds varies"):
        parse_sweep({"grid": {**GRID, "federation.rounds": [1, 2]}, "select": select}, "file")


@pytest.mark.ci
def test_a_run_that_two_labels_share_is_a_candidate_under_both(tmp_path: Path) -> None:
    found = sweep(
        EXPERIMENT,
        out=tmp_path,
        grid={"label": ["published", "tuned"], "training.optimizer.lr": [0.0001, 0.2]},
        when=[{"case": {"label": "published"}, "set": {"training.optimizer.lr": 0.2}}],
        select={"over": OVER},
    )
    published, tuned = found.table().rows
    assert [row.labels[0] for row in (published, tuned)] == ["published", "tuned"]
    assert tuned.estimates == published.estimates
    assert "2 runs: 2 completed; 1 not chosen" in str(found)
