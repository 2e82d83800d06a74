"""Tables of many runs: repeats, diverged runs and the best values."""

from dataclasses import replace
from pathlib import Path

from compared_runs import run_of

from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.plots.scales import Sides
from fedgen.server.compare.reading import _merge_repeats
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.table import table_of


def test_a_repeated_run_counts_once() -> None:
    runs = [replace(run_of(1.0, "sgd", seed, [0.5]), identity=str(seed)) for seed in (0, 0, 1)]
    again = replace(runs[1], folder=Path("again"))
    killed = replace(runs[2], folder=Path("killed"), state="killed")
    kept = _merge_repeats([runs[0], again, runs[2], killed])
    assert [(run.folder, run.repeats) for run in kept] == [
        (again.folder, (runs[0].folder,)),
        (runs[2].folder, (killed.folder,)),
    ]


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


def test_a_mean_says_how_many_runs_have_diverged() -> None:
    sound, diverged = run_of(0.1, "sgd", 0, [0.5]), run_of(0.1, "sgd", 1, [0.1])
    table = table_of(with_settings([replace(sound, metrics={"accuracy": 0.5, "loss": 1.0}), diverged]), ["loss"])
    assert [row.remark for row in table.rows] == ["1 without loss"]
