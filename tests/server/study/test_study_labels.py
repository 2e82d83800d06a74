"""What a study calls its settings and their values, wherever a person reads of them."""

import csv
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from shutil import which
from typing import Any

import pytest
from studies import play_here

from fedgen import Study, sweep
from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.compare.labels import Labels
from fedgen.server.compare.plots.figures import figures
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.selection.choose import choice_of
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_formats import as_text
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.server.study.study import Study as Opened
from fedgen.settings.experiment import Experiment
from fedgen.settings.parsing import parse_toml

SMALL = Experiment(
    data={"clients": 6}, model={"name": "logistic"}, training={"steps": 1}, federation={"rounds": 2, "cohort": 6}
)
GRID = {"data.partition.alpha": [0.1, 100.0], "aggregation.rule": ["mean", {"name": "trimmed_mean"}]}
LABELS = {
    "data.partition.alpha": "skew_1 & <b>",
    "rule": {"name": "défense {β}", "values": {"mean": "none at all", "trimmed_mean": "trim 10 %"}},
    "alpha.values": {"100": "IID,ΓΨ−µϕő"},
}


@pytest.fixture(autouse=True, scope="module")
def _here() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        play_here(patch)
        yield


@pytest.fixture(scope="module")
def study(_here: None, tmp_path_factory: pytest.TempPathFactory) -> Study:
    return sweep(SMALL, out=tmp_path_factory.mktemp("labels") / "study", grid=GRID, labels=LABELS)


@pytest.mark.ci
def test_tables_figures_and_pages_use_the_labels(study: Study, capsys: pytest.CaptureFixture[str]) -> None:
    assert str(study).splitlines()[0].split("  ")[:2] == ["skew_1 & <b>", "défense {β}"]
    read = {name: (study.folder / name).read_text("utf-8") for name in ("table.md", "table.tex", "paper.tex")}
    assert read["table.md"].startswith(r"| skew_1 & \<b> | défense {β} | accuracy (%) | runs |")
    assert r"skew\_1 \& \textless{}b\textgreater{} & défense \{$\beta$\} & accuracy" in read["table.tex"]
    assert r"trim 10 \%" in read["paper.tex"]
    page = study.page.read_text("utf-8")
    assert '<th scope="col">skew_1 &amp; &lt;b&gt;</th>' in page
    assert "<b>" not in page
    assert "IID" in page
    heat_map = (study.folder / "figures" / "accuracy-map-1.svg").read_text("utf-8")
    for text in ("skew_1 &amp; &lt;b&gt;", "défense {β}", "none at all", "trim 10 %", "IID,ΓΨ−µϕő", "0.1"):
        assert f">{text}</text>" in heat_map
    assert main(["compare", str(study.folder), "--rows", "défense {β}"]) == 0
    assert main(["compare", str(study.folder / "runs")]) == 0
    assert capsys.readouterr().out.count("none at all") == 4


@pytest.mark.ci
def test_csv_files_have_raw_keys_and_values_instead_of_labels(study: Study) -> None:
    for name in ("table.csv", "runs.csv"):
        with (study.folder / name).open(encoding="utf-8", newline="") as file:
            first, *_ = csv.DictReader(file)
        assert (first["data.partition.alpha"], first["aggregation.rule"]) == ("0.1", "mean")


@pytest.mark.release
def test_changed_labels_rerun_nothing(study: Study) -> None:
    before = {run.folder: (run.folder / "result.json").stat().st_mtime_ns for run in study.runs}
    again = sweep(SMALL, out=study.folder, grid=GRID, labels={"rule": "defence"})
    assert {run.folder: (run.folder / "result.json").stat().st_mtime_ns for run in again.runs} == before
    assert [*again.table().heads.values()] == ["Dirichlet α", "defence"]
    older = Opened(replace(again.index, labels={}))
    assert older.planned[0].settings == again.planned[0].settings
    sweep(SMALL, out=study.folder, grid=GRID, labels=LABELS)


@pytest.mark.ci
def test_a_long_label_fits_into_a_figure(study: Study, tmp_path: Path) -> None:
    runs = [replace(run, study_labels=Labels({"alpha": 40 * "long\n"})) for run in study.planned]
    found = table_of(with_settings(runs))
    assert next(iter(found.heads.values())) == 40 * "long\n"
    assert as_text(found).count("\n") == 9  # with two warnings
    assert all(picture.canvas and picture.canvas.width < 700 for picture in figures(found, []))


@pytest.mark.ci
def test_a_sentence_may_begin_with_a_symbol(study: Study) -> None:
    every = [replace(run, metrics={**run.metrics, "validation_accuracy": 0.5}) for run in study.planned]
    for text, first in (("η", "η chosen from"), ("step size", "Step size chosen from")):
        runs = with_settings([replace(run, study_labels=Labels({"alpha": text})) for run in every])
        assert choice_of(runs, "validation_accuracy", ["data.partition.alpha"]).sentences[0].startswith(first)


@pytest.mark.ci
@pytest.mark.skipif(which("pdflatex") is None, reason="needs pdflatex")
def test_labels_work_in_latex(study: Study, tmp_path: Path) -> None:
    body = "".join(rf"\input{{{study.folder / name}}}" for name in ("table.tex", "paper.tex"))
    text = rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{body}\end{{document}}"
    (tmp_path / "paper.tex").write_text(text)
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout.decode(errors="replace")[-2000:]


FILE = """
[sweep.grid]
training.optimizer.lr = [0.00316228, 0.1]
[sweep.labels]
{}
"""


def labels(text: str) -> Any:
    tables = parse_toml(FILE.format(text), "file")
    table = parse_sweep(tables.pop("sweep"), "file")
    plan_runs(tables, table, "file")
    return table.labels


def test_labels_are_parsed_from_one_toml_table() -> None:
    assert labels('training.optimizer.lr = "step size"') == {"training.optimizer.lr": "step size"}
    both = {"lr": "step size", "lr.values.0.1": "large"}
    assert labels('lr = { name = "step size", values = { 0.1 = "large" } }') == both
    assert labels('lr.name = "step\\nsize"\nlr.values."0.1" = "large"') == both


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("lr = 3", "sweep.labels.lr: expected a text, got 3"),
        ('training.optimiser.lr = "a"', "sweep.labels: no run has a setting 'training.optimiser.lr'; did you mean"),
        ('lr = { title = "a" }', "sweep.labels: no run has a setting 'lr.title'"),
    ],
)
def test_invalid_labels_are_refused(text: str, told: str) -> None:
    with pytest.raises(SettingError) as error:
        labels(text)
    assert told in str(error.value)


def test_a_setting_that_varies_no_more_may_keep_its_label() -> None:
    assert labels('data.partition.alpha = "skew"\nrule.values.mean = "none"')
