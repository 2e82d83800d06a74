"""The figures of the five methods show the stored results, and these agree with the manual."""

import re

import pytest
from paths import ROOT

from benchmarks.figures import draw_figures
from benchmarks.helpers.stored_results import read_result
from fedgen.server.drawing.canvas import standalone

PAGES = {
    "cifar-synthetic": "cifar",
    "cifar-equal_time": "cifar",
    "gossip-rules": "gossip",
    "language-prompted": "spsa",
    "papers-ggeur": "papers",
    "papers-variance-correction": "papers",
}
"""A stored result -> its page in docs/benchmarks."""

OMITTED_COLUMN = {"cifar-equal_time": "CPU minutes", "language-prompted": "loss"}
"""A stored result -> the column that its page leaves out."""


def test_the_committed_figures_are_drawn_from_the_stored_results() -> None:
    for figure in draw_figures():
        committed = (ROOT / "docs" / "images" / f"{figure.name}.svg").read_text("utf-8")
        assert committed == standalone(figure.canvas.svg(), figure.description), "run python -m benchmarks.figures"


@pytest.mark.parametrize(("result", "page"), PAGES.items())
def test_the_manual_has_the_stored_results(result: str, page: str) -> None:
    text = (ROOT / "docs" / "benchmarks" / f"{page}.md").read_text("utf-8")
    rows = read_result(result).values()
    cells = [cell for row in rows for column, cell in row.items() if column != OMITTED_COLUMN.get(result)]
    measured = [cell for cell in cells if re.fullmatch(r"[\d.]+ ± [\d.]+", cell)]
    assert measured
    assert [cell for cell in measured if cell not in text] == []
