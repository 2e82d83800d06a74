"""`--set` selects cases by label and wins over `sweep.when`, and `--check` tries a study without training."""

import json
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
from studies import SMALL, play_here

from fedgen import sweep
from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.study.planning.overrides import override_sweep
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.settings.experiment import Experiment
from fedgen.settings.parsing import parse_values

LR, MU = "training.optimizer.lr", "training.proximal"
WHEN = [{"case": {"label": "b"}, "set": {MU: 0.1}}, {"case": {"label": "c"}, "set": {MU: 0.2}}]
LABELLED = {
    "list": {"list": [{"label": "a"}, {"label": "b", MU: 0.1}, {"label": "c", MU: 0.2}, {MU: 0.3}]},
    "zip": {"zip": {"experiment": {"label": ["a", "b", "c"]}, MU: [0.0, 0.1, 0.2]}},
    "grid": {"grid": {"label": ["a", "b", "c"]}, "when": WHEN},
    "when": {"grid": {MU: [0.0, 0.1, 0.2]}, "when": [{"case": each["set"], "set": each["case"]} for each in WHEN]},
}
STUDY = """
data = { clients = 6, partition = "iid" }
model.name = "logistic"
federation = { rounds = 1, cohort = 6 }
[sweep]
seeds = 2
rows = "label"
grid = { label = ["plain", "near, tuned"], training.optimizer.lr = [0.1, 0.2] }
when = [
    { case.label = "plain", set.training.optimizer.lr = 0.5 },
    { case.label = "near, tuned", set.training.proximal = 0.1 },
]
"""


def experiments(table: dict[str, Any], values: dict[str, list[Any]]) -> list[Experiment]:
    tables = override_sweep({**SMALL, "sweep": table}, values)
    return [run.experiment for run in plan_runs(tables, parse_sweep(tables.pop("sweep"), "file"), "file")]


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, empty_pdfs: None) -> str:
    play_here(monkeypatch)
    monkeypatch.chdir(tmp_path)
    Path("study.toml").write_text(STUDY)
    return "study.toml"


@pytest.mark.parametrize("key", ["label", "experiment.label"])
@pytest.mark.parametrize("form", LABELLED)
def test_labels_select_cases(form: str, key: str) -> None:
    def cases(*labels: str) -> list[tuple[str, float]]:
        return [
            (each.experiment.label, each.training.proximal) for each in experiments(LABELLED[form], {key: [*labels]})
        ]

    assert cases("c") == [("c", 0.2)]
    assert cases("c", "b") == [("b", 0.1), ("c", 0.2)]
    with pytest.raises(SettingError, match='no case has the label "d"'):
        cases("b", "d")


def test_without_labelled_cases_the_label_names_the_runs() -> None:
    table = {"grid": {MU: [0.0, 0.1]}}
    assert [each.experiment.label for each in experiments(table, {"experiment.label": ["mine"]})] == ["mine"] * 2
    with pytest.raises(SettingError, match=r"there are none; experiment\.label names a run"):
        experiments(table, {"label": ["a", "b"]})


def test_a_label_may_look_like_another_value() -> None:
    assert parse_values('label=1e-3,0.10,true,"a, b"') == ("label", ["1e-3", "0.10", "true", "a, b"])


def test_an_apostrophe_in_a_label_is_no_quote() -> None:
    assert parse_values("label=GGEUR's code,fedgen's form,'a, b'")[1] == ["GGEUR's code", "fedgen's form", "a, b"]


@pytest.mark.ci
def test_the_refusal_shows_how_to_quote_a_comma(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sweep", file, "--set", "label=near, tuned"]) == 2
    options = shlex.split(capsys.readouterr().err.rpartition("comma: ")[2])
    assert main(["run", file, "--out", "run", *options]) == 0
    assert main(["sweep", file, "--out", "study", "--seeds", "1", *options]) == 0
    stored = [tomllib.loads(path.read_text()) for path in Path().glob("**/resolved.toml")]
    assert [(run["experiment"]["label"], run["training"]["proximal"]) for run in stored] == [("near, tuned", 0.1)] * 3


@pytest.mark.parametrize(
    ("conditional", "given", "expected"),
    [
        ({"training": {"optimizer": {"lr": 0.5}}}, {LR: [0.3]}, ("sgd", 0.3)),
        ({"training.optimizer": {"name": "adam", "lr": 0.5}}, {LR: [0.3]}, ("adam", 0.3)),
        ({LR: 0.5}, {"training.optimizer": [{"name": "adam", "lr": 0.3}]}, ("adam", 0.3)),
        ({LR: 0.5, "training.optimizer.name": "sgd"}, {"training.optimizer": ["adam"]}, ("adam", 0.5)),
    ],
)
def test_one_value_wins_over_when(conditional: dict[str, Any], given: dict[str, Any], expected: Any) -> None:
    table = {"grid": {MU: [0.0, 0.1]}, "when": {"case": {MU: 0.1}, "set": conditional}}
    optimizer = experiments(table, given)[1].training.optimizer
    assert (optimizer.name, optimizer.params["lr"]) == expected


def test_a_seed_wins_over_the_seeds_if_it_is_the_place_of_the_selection() -> None:
    table = {"seeds": 3, "grid": {MU: [0.0, 0.1]}, "select": {"over": [MU], "at": {"seed": 0}}}
    assert [each.experiment.seed for each in experiments(table, {"experiment.seed": [0]})] == [0, 0]


def test_the_place_of_a_selection_takes_the_end_of_a_key() -> None:
    table = {"grid": {MU: [0.0, 0.1], LR: [0.1, 0.2]}, "select": {"over": [MU], "at": {"lr": 0.2}}}
    assert parse_sweep(table, "file").select.at == {LR: [0.2]}
    assert len(experiments(table, {LR: [0.2]})) == 2


@pytest.mark.ci
def test_several_values_leave_when_in_force_with_a_note(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    note = f"sweep.when sets {LR}, so the values that you give do not apply to label=plain\n"
    assert main(["sweep", file, "--check", "--set", f"{LR}=0.3,0.4,0.6"]) == 0
    printed = capsys.readouterr()
    assert printed.out.startswith("8 runs\n")
    assert note in printed.err
    for settings in ([f"{LR}=0.3"], [f"{LR}=0.3,0.4", 'label="near, tuned"']):
        assert main(["sweep", file, "--check", *(f"--set={each}" for each in settings)]) == 0
        assert "sweep.when" not in capsys.readouterr().err
    sweep(file, grid={"label": ["plain"], LR: [0.3, 0.4]}, seeds=1)
    assert note in capsys.readouterr().err


@pytest.mark.ci
def test_a_check_counts_the_runs_and_writes_nothing(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sweep", file, "--check"]) == 0
    assert capsys.readouterr().out == "6 runs\nEvery case is valid.\n"
    assert [path.name for path in Path().iterdir()] == [file]
    assert main(["sweep", file, "--set", "label=plain"]) == 0
    assert main(["sweep", file, "--check", "--json"]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["runs"] == {"planned": 6, "finished": 2}


@pytest.mark.ci
def test_a_check_finds_what_only_a_built_case_shows(file: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sweep", file, "--check", "--set", "data.clients=6,100000"]) == 2
    assert "clients=100000" in capsys.readouterr().err
