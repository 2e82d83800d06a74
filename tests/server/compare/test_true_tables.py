"""A study's table says only what is true of its rows, and can be shared as it is."""

from dataclasses import replace

import pytest
from labelled_runs import run_of

from fedgen.basics.notes import Topic
from fedgen.server.compare.paper_table import as_paper_table
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.table import estimate, table_of
from fedgen.server.compare.table_formats import format_estimate


def paper(runs, **options):
    return as_paper_table(table_of(with_settings(runs), **options))


def line_of(text, start):
    return next(line for line in text.splitlines() if line.startswith(start))


def labelled(label, place, seed=0, **tables):
    run = run_of(place, tables.pop("training", {}), seed, **tables)
    return replace(run, config={**run.config, "experiment": {"seed": seed, "label": label}})


def test_a_cell_with_a_diverged_run_is_not_ranked_and_counts_them():
    runs = [
        labelled(name, place + seed, seed) for name, place in (("a", 50), ("b", 40), ("wild", 60)) for seed in range(3)
    ]
    runs[-1] = replace(runs[-1], warnings=(Topic.DIVERGED.warning("it has diverged"),))
    text = paper(runs)
    assert line_of(text, "wild") == r"wild & diverged (1 of 3) \\"
    assert r"\textbf" in line_of(text, "a &")
    assert "missing seeds" not in text


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ([0.663, 0.6639, 0.6648], "0.6639 ± 0.0009"),
        ([110.0, 120.0, 130.0], "120.0 ± 10.0"),
        ([-1.0, 0.0, 1.0], "0.000 ± 1.000"),
        ([0.0, 0.0], "0.000 ± 0.000"),
        ([1e14, 2e14, 3e14], "2.000e+14 ± 1.000e+14"),
    ],
)
def test_a_mean_and_its_deviation_have_the_same_decimals(values, text):
    assert format_estimate("loss", estimate(values, "deviation")) == text
