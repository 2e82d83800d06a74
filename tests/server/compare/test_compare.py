"""Curves and heat maps of many runs."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from compared_runs import run_of

from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.compare.page import write_comparison
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.plots.figures import figures
from fedgen.server.compare.plots.metric_curves import curve_of
from fedgen.server.compare.plots.scales import Sides
from fedgen.server.compare.reading import _merge_repeats
from fedgen.server.compare.runs import Run, with_settings
from fedgen.server.compare.selection.choose import choice_of
from fedgen.server.compare.table import RunTable, table_of
from fedgen.server.store.stored_run import Index


@pytest.fixture(scope="module")
def table() -> RunTable:
    """Two alphas, two methods, two seeds."""
    runs = [
        run_of(alpha, method, seed, [0.1, 0.5 + alpha / 4 + seed / 10])
        for alpha in (0.1, 1.0)
        for method in ("sgd", "scaffold")
        for seed in (0, 1)
    ]
    return table_of(with_settings(runs))


def test_a_curve_has_the_rounds_that_all_runs_have() -> None:
    runs = with_settings(
        [
            run_of(0.1, "sgd", 0, [0.1, 0.2, 0.4]),
            run_of(0.1, "sgd", 1, [0.3, 0.4]),
            run_of(0.1, "sgd", 2, [0.9], state="failed"),
        ]
    )
    curve = curve_of(runs, "accuracy")
    assert curve is not None
    assert curve.rounds.tolist() == [0, 1]
    np.testing.assert_allclose(curve.values, [[0.1, 0.2], [0.3, 0.4]])
    np.testing.assert_allclose(curve.mean, [0.2, 0.3])
    np.testing.assert_allclose(curve.deviation, np.sqrt([0.02, 0.02]))
    assert curve_of(runs, "loss") is None
    assert curve_of(runs[2:], "accuracy") is None


def test_a_repeated_run_counts_once() -> None:
    runs = [replace(run_of(1.0, "sgd", seed, [0.5]), identity=str(seed)) for seed in (0, 0, 1)]
    again = replace(runs[1], folder=Path("again"))
    killed = replace(runs[2], folder=Path("killed"), state="killed")
    kept = _merge_repeats([runs[0], again, runs[2], killed])
    assert [(run.folder, run.repeats) for run in kept] == [
        (again.folder, (runs[0].folder,)),
        (runs[2].folder, (killed.folder,)),
    ]


def test_a_heat_map_names_both_settings_and_curves_name_their_methods(table: RunTable) -> None:
    heat_map, *curves = figures(table, [(key,) for key in table.names])
    assert heat_map.caption == "accuracy (%) by Dirichlet α and method"
    for word in ("Dirichlet α", "method", "0.1", "SCAFFOLD", "worst"):
        assert f">{word}</text>" in heat_map.svg, word
    assert [picture.caption for picture in curves] == [
        f"accuracy (%) by round: Dirichlet α {alpha}" for alpha in (0.1, 1)
    ], "methods compete under each condition"
    assert all(f">{method}</text>" in picture.svg for method in ("FedAvg", "SCAFFOLD") for picture in curves)


@pytest.mark.extra
def test_a_third_setting_has_a_heat_map_for_each_value(tmp_path: Path) -> None:
    """Its value is part of the caption and of the file's name."""
    runs = [
        run_of(alpha, method, 0, [0.5], epochs=epochs)
        for alpha in (0.1, 1.0)
        for method in ("sgd", "fednova")
        for epochs in (1, 2)
    ]
    (tmp_path / "figures").mkdir()
    for name in ("accuracy-map-3-epochs-3.pdf", "mine.pdf"):
        (tmp_path / "figures" / name).touch()
    page = write_comparison(tmp_path, "<study>", table_of(with_settings(runs))).read_text()
    assert "&lt;study&gt;" in page
    assert "accuracy (%) by Dirichlet α and method: local epochs 2" in page
    drawn = sorted(path.stem for path in tmp_path.glob("figures/*.pdf"))
    assert drawn == ["accuracy-map-1-epochs-1", "accuracy-map-2-epochs-2", "mine"], "an old one is gone"


def test_heat_maps_show_the_most_informative_settings_unless_others_are_requested() -> None:
    """Settings with many values that change the metric, in their order; the number of epochs changes nothing."""
    runs = [
        run_of(alpha, method, 0, [alpha / 10 + len(method) / 100], epochs=epochs)
        for alpha in (0.1, 1.0)
        for method in ("sgd", "scaffold", "fednova")
        for epochs in (1, 2, 3, 4)
    ]
    table = table_of(with_settings(runs))
    captions = [picture.caption for picture in figures(table, []) if "-map-" in picture.name]
    assert captions == [f"accuracy (%) by Dirichlet α and method: local epochs {epochs}" for epochs in (1, 2, 3, 4)]
    epochs, alpha = ("training.epochs",), ("data.partition.alpha",)
    for sides, words in (
        (Sides(rows=epochs), "local epochs and method"),
        (Sides(columns=epochs), "method and local epochs"),
        (Sides(epochs, alpha), "local epochs and Dirichlet α"),
    ):
        assert figures(table, [], sides)[0].caption.startswith(f"accuracy (%) by {words}: ")


def test_a_paper_table_marks_the_best_value_within_each_condition() -> None:
    runs = [
        run_of(alpha, method, 0, [alpha + len(method) / 100 + epochs / 1000], epochs=epochs)
        for alpha in (0.1, 0.2)
        for method in ("sgd", "fednova", "feddyn")
        for epochs in (1, 2, 3)
    ]
    sides = Sides(("training.method",), ("data.partition.alpha",))
    text = as_paper_table(table_of(with_settings(runs)), [], sides)
    assert text.count("textbf") == 6, "one for each alpha and number of epochs"


def test_long_names_of_columns_take_several_lines() -> None:
    methods = [f"{name}_with_momentum" for name in "abcdefghij"]
    runs = [run_of(alpha, method, 0, [0.5]) for alpha in (0.1, 1.0) for method in methods]
    heat_map, *_ = figures(table_of(with_settings(runs)), [])
    assert heat_map.canvas is not None
    assert heat_map.canvas.width < 1000
    assert ">momentum</text>" in heat_map.svg


def test_a_mean_says_how_many_runs_have_diverged() -> None:
    sound, diverged = run_of(0.1, "sgd", 0, [0.5]), run_of(0.1, "sgd", 1, [0.1])
    table = table_of(with_settings([replace(sound, metrics={"accuracy": 0.5, "loss": 1.0}), diverged]), ["loss"])
    assert [row.remark for row in table.rows] == ["1 without loss"]


def tuned(optimizer: str, lr: float, validated: float) -> Run:
    run = run_of(0.1, "sgd", 0, [0.5])
    config = {
        "training": {"optimizer": {"name": optimizer, "lr": lr, **({"beta1": 0.9} if optimizer == "adam" else {})}}
    }
    return replace(run, config=config, metrics={"accuracy": 0.5, "validation_accuracy": validated})


def test_a_parameter_that_all_components_have_is_compared_and_selected_for_each() -> None:
    runs = with_settings(
        [tuned("sgd", 0.1, 0.8), tuned("sgd", 0.01, 0.7), tuned("adam", 0.1, 0.2), tuned("adam", 0.01, 0.9)]
    )
    assert [row.labels for row in table_of(runs).rows] == [
        ["sgd", "0.01"],
        ["sgd", "0.1"],
        ["adam", "0.01"],
        ["adam", "0.1"],
    ]
    chosen = choice_of(runs, "validation_accuracy", ["training.optimizer.lr"])
    assert [row.labels for row in table_of(chosen).rows] == [["sgd", "0.1"], ["adam", "0.01"]]


def test_a_setting_with_the_same_selected_value_everywhere_is_shown() -> None:
    runs = with_settings(
        [tuned("sgd", 0.1, 0.8), tuned("sgd", 0.01, 0.7), tuned("adam", 0.1, 0.3), tuned("adam", 0.01, 0.2)]
    )
    chosen = choice_of(runs, "validation_accuracy", ["training.optimizer.lr"])
    assert [row.labels for row in table_of(chosen).rows] == [["sgd", "0.1"], ["adam", "0.1"]]


def test_selection_by_a_test_metric_is_refused() -> None:
    with pytest.raises(SettingError, match="name a validation metric"):
        choice_of(with_settings([tuned("sgd", 0.1, 0.8)]), "accuracy", ["training.optimizer.lr"])


@pytest.fixture
def tuned_study(tmp_path: Path) -> Path:
    """The folder of a study that chooses one of two learning rates for each of two methods."""
    names = []
    for method, lr, validated in (("a", 0.1, 0.5), ("a", 1.0, 0.7), ("b", 0.1, 0.9), ("b", 1.0, 0.2)):
        folder = tmp_path / "runs" / f"{method}-{lr}"
        folder.mkdir(parents=True)
        names.append(folder.name)
        config = f'[training]\nmethod = {{ name = "{method}" }}\noptimizer = {{ name = "sgd", lr = {lr} }}\n'
        (folder / "resolved.toml").write_text(config)
        (folder / "environment.json").write_text('{"lower_is_better": {"validation_accuracy": false}}')
        result = {"state": "completed", "metrics": {"accuracy": 0.5, "validation_accuracy": validated}}
        (folder / "result.json").write_text(json.dumps(result))
    select = {"on": "validation_accuracy", "over": ["training.optimizer.lr"]}
    Index(tmp_path, "tuned", {}, (("training.method",),), {name: {} for name in names}, select=select).write()
    return tmp_path


def test_compare_shows_what_a_study_has_chosen(tuned_study: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", str(tuned_study)]) == 0
    output = capsys.readouterr()
    assert [line.split()[:2] for line in output.out.splitlines()[1:]] == [["a", "1"], ["b", "0.1"]]
    assert "learning rate: chosen by validation accuracy" in output.err
    assert main(["compare", str(tuned_study / "runs")]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 5


def test_select_accepts_the_column_names_of_the_table(tuned_study: Path, capsys: pytest.CaptureFixture[str]) -> None:
    runs = str(tuned_study / "runs")
    assert main(["compare", runs, "--select", "lr"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 3
    assert main(["compare", runs, "--select", "epochs"]) == 2
    assert "--select epochs: no such setting differs" in capsys.readouterr().err


def test_settings_that_follow_from_others_have_no_heat_map() -> None:
    """As a learning rate that validation has chosen for each method."""
    runs = [
        run_of(alpha, method, 0, [0.1, 0.5]) for alpha, method in ((0.1, "sgd"), (1.0, "scaffold"), (1.0, "fednova"))
    ]
    table = table_of(with_settings(runs))
    assert [picture.name for picture in figures(table, [(key,) for key in table.names])] == [
        "accuracy-curves-1-alpha-0.1",
        "accuracy-curves-2-alpha-1",
    ]
