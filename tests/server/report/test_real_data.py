"""Reports, results and observers get no real sample or single cell of the user's data, unless a setting asks."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedgen import Experiment, run
from fedgen.exhibits import Curves, Heatmap, Images
from fedgen.federation import Federation
from fedgen.federation.real_data import shows_real_data
from fedgen.plugins.tables.coarse_overview import rounded_span
from fedgen.plugins.tables.hours import HOURS
from fedgen.plugins.tables.schema import Column
from fedgen.plugins.tables.synthetic.exhibits import exhibits_of
from fedgen.server.cli import main
from fedgen.tracking.observer import Observer

SERIAL: dict[str, Any] = {"federation": {"rounds": 1, "cohort": 1.0}, "runtime": {"backend": "serial"}}
CELLS = ("7654321", "31337", "2091-03", "Signed by Ada")


class Notes(Observer):
    def __init__(self) -> None:
        self.messages: list[str] = []

    def note(self, message: str) -> None:
        self.messages.append(message)


@pytest.mark.parametrize(
    ("dataset", "is_public"),
    [
        ("digits", True),
        ({"name": "encoded", "dataset": "digits"}, True),
        ({"name": "images", "path": "digits"}, False),
        ({"name": "encoded", "dataset": {"name": "images", "path": "digits"}}, False),
    ],
)
def test_only_built_in_public_data_are_shown_by_default(dataset: Any, is_public: bool) -> None:
    assert shows_real_data(Experiment(data={"dataset": dataset})) == is_public
    assert shows_real_data(Experiment(data={"dataset": dataset}, tracking={"show_real_data": True}))


@pytest.mark.parametrize("is_asked", [False, True])
def test_cells_reach_only_the_terminal(is_asked: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    rows = [f"{20_000 + 137 * row},{5 + row % 9},{1950 + row}-03-04,{'ny'[row % 2]}" for row in range(60)]
    rows[17] = "7654321,<31337,2091-03-04,y"
    (tmp_path / "people.csv").write_text("\n".join(["income,crp,born,ill", *rows, "Signed by Ada"]))
    data = {"dataset": {"name": "table", "path": str(tmp_path / "people.csv")}, "clients": 2, "partition": "iid"}
    tracking = {"show_real_data": True} if is_asked else {}
    observer = Notes()
    experiment = Experiment(data=data, model={"name": "logistic"}, tracking=tracking, **SERIAL)
    result = run(experiment, tmp_path / "run", observers=[observer])

    report = (result.folder / "report.html").read_text("utf-8").replace(str(tmp_path), "")
    for text, cells in ((report, CELLS), (str(observer.messages), CELLS), (str(result.warnings), CELLS[:3])):
        assert [cell for cell in cells if cell in text] == ([*cells] if is_asked else [])
    assert ("0 to 10000000" in report) != is_asked
    [logged] = [message for message in caplog.messages if "column 'income' has" in message and "far from" in message]
    assert "7654321" in logged


@pytest.mark.ci
@pytest.mark.parametrize("is_asked", [False, True])
def test_a_generator_shows_training_images_only_on_request(is_asked: bool, tmp_path: Path) -> None:
    x, y = np.random.default_rng(0).integers(0, 256, (60, 8, 8), np.uint8), np.arange(60) % 2
    np.savez(tmp_path / "own.npz", x_train=x[:40], y_train=y[:40], x_test=x[40:], y_test=y[40:])
    experiment = Experiment(
        data={"dataset": {"name": "images", "path": str(tmp_path / "own.npz")}, "clients": 2, "partition": "iid"},
        model={"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4},
        training={"method": "fedsyn", "steps": 1},
        tracking={"show_real_data": True} if is_asked else {},
        **SERIAL,
    )
    lines = (run(experiment, tmp_path / "run").folder / "exhibits.jsonl").read_text().splitlines()
    grids = [Images("grid", "Grid", item["images"]) for item in map(json.loads, lines) if item["kind"] == "images"]
    shown = np.concatenate([grid.images for grid in grids]).astype(int)
    assert (np.abs(shown[:, None] - x).max((2, 3)) <= 1).any() == is_asked


def test_plots_of_synthetic_rows_omit_extremes_and_rare_categories() -> None:
    rows = {
        "income": np.array([*np.tile([1013.0, 1013.5, 2117.0], 20), 7654321]),
        "ward": np.array(["heart"] * 57 + ["leprosy"] * 4),
        "name": np.array([f"person {row}" for row in range(61)]),
    }
    items = [*exhibits_of(rows, rows, "ward", "", [], shows_real=False)]
    assert [item.row_names for item in items if isinstance(item, Heatmap)] == [("heart",)]
    [histogram] = [item.curves[0] for item in items if isinstance(item, Curves)]
    assert max(histogram.x) < 5000
    assert all(share == 0 or share >= 100 * 5 / 61 for share in histogram.y)


def test_times_of_day_are_rounded_to_hours() -> None:
    assert rounded_span(Column("arrival", "feature", "date", unit=HOURS), 7.3, 23.9) == "07:00 to 24:00"


@pytest.mark.parametrize(("is_asked", "ends"), [(False, ("0", "1e+03")), (True, ("123", "877"))])
def test_bins_of_regression_targets_hide_the_extremes(is_asked: bool, ends: tuple[str, str], tmp_path: Path) -> None:
    rows = [f"{row % 7},{123 if row % 2 else 877}" for row in range(40)]
    (tmp_path / "costs.csv").write_text("\n".join(["days,cost", *rows]))
    dataset = {"name": "table", "path": str(tmp_path / "costs.csv"), "kind": "numbers"}
    experiment = Experiment(
        data={"dataset": dataset, "clients": 2},
        model={"loss": "mean_squared_error"},
        tracking={"show_real_data": is_asked},
        **SERIAL,
    )
    bins = Federation(experiment).data_distribution.columns
    assert (bins[0].split()[0], bins[-1].split()[-1]) == ends


def report_of_earlier_run(folder: Path, is_asked: bool) -> str:
    """Make a run that has logged real data look like one of version 0.9, and write its report again."""
    environment = json.loads((folder / "environment.json").read_text())
    (folder / "environment.json").write_text(json.dumps(environment | {"fedgen": "0.9.0"}))
    if not is_asked:
        (folder / "resolved.toml").write_text(
            (folder / "resolved.toml").read_text().replace("show_real_data = true", "")
        )
    assert main(["report", str(folder)]) == 0
    return (folder / "report.html").read_text("utf-8")


@pytest.mark.parametrize("is_asked", [False, True])
def test_a_new_report_of_an_earlier_run_has_no_training_image(is_asked: bool, tmp_path: Path) -> None:
    test_a_generator_shows_training_images_only_on_request(True, tmp_path)
    shutil.rmtree(tmp_path / "run" / "figures")
    assert ("data:image/png" in report_of_earlier_run(tmp_path / "run", is_asked)) == is_asked
    assert any((tmp_path / "run" / "figures").glob("generated*")) == is_asked


@pytest.mark.parametrize("is_asked", [False, True])
def test_a_new_report_of_an_earlier_run_has_no_extreme(is_asked: bool, tmp_path: Path) -> None:
    rows = [f"{20_011 + 137 * row},{'ny'[row % 2]}" for row in range(60)]
    (tmp_path / "people.csv").write_text("\n".join(["income,ill", *rows]))
    data = {"dataset": {"name": "table", "path": str(tmp_path / "people.csv")}, "clients": 2, "partition": "iid"}
    run(Experiment(data=data, tracking={"show_real_data": True}, **SERIAL), tmp_path / "run")
    report = report_of_earlier_run(tmp_path / "run", is_asked)
    assert "income" in report
    assert ("20011 to 28094" in report) == is_asked
