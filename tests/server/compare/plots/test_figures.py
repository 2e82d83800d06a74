"""Curves and heat maps of many runs."""

from pathlib import Path

import numpy as np
import pytest
from compared_runs import run_of

from fedgen.server.compare.page import write_comparison
from fedgen.server.compare.plots.figures import figures
from fedgen.server.compare.plots.metric_curves import curve_of
from fedgen.server.compare.plots.scales import Sides
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.table import RunTable, table_of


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
            run_of(0.1, "sgd", 2, [0.9], state="stopped"),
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


def test_a_heat_map_names_both_settings_and_curves_name_their_methods(table: RunTable) -> None:
    heat_map, *curves = figures(table, [(key,) for key in table.names])
    assert heat_map.caption == "accuracy (%) by Dirichlet α and method"
    for word in ("Dirichlet α", "method", "0.1", "SCAFFOLD", "worst"):
        assert f">{word}</text>" in heat_map.svg, word
    assert [picture.caption for picture in curves] == [
        f"accuracy (%) by round: Dirichlet α {alpha}" for alpha in (0.1, 1)
    ], "methods compete under each condition"
    assert all(f">{method}</text>" in picture.svg for method in ("FedAvg", "SCAFFOLD") for picture in curves)


@pytest.mark.ci
def test_a_third_setting_has_a_heat_map_for_each_value(tmp_path: Path) -> None:
    """Its value is part of the caption and of the file's name."""
    runs = [
        run_of(alpha, method, 0, [0.5], epochs=epochs)
        for alpha in (0.1, 1.0)
        for method in ("sgd", "fednova")
        for epochs in (1, 2)
    ]
    (tmp_path / "figures").mkdir()
    (tmp_path / "compare.html").touch()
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


def test_long_names_of_columns_take_several_lines() -> None:
    methods = [f"{name}_with_momentum" for name in "abcdefghij"]
    runs = [run_of(alpha, method, 0, [0.5]) for alpha in (0.1, 1.0) for method in methods]
    heat_map, *_ = figures(table_of(with_settings(runs)), [])
    assert heat_map.canvas is not None
    assert heat_map.canvas.width < 1000
    assert ">momentum</text>" in heat_map.svg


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
