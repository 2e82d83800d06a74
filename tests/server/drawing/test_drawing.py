"""Pictures as lists of shapes: their axes, and what becomes of them as SVG, PDF and PNG."""

import io
import re
import xml.etree.ElementTree as ElementTree

import numpy as np
import pytest
from drawn import texts
from hypothesis import example, given, settings
from hypothesis import strategies as st
from PIL import Image as Pillow

from fedgen.server.drawing.canvas import Canvas, Dots, Image, Path, TextLine, breadth, inline, standalone
from fedgen.server.drawing.chart import COLUMN, as_pdf, as_png, for_paper
from fedgen.server.drawing.curves import CurveLine, by_round, curves
from fedgen.server.drawing.graph import positions
from fedgen.server.drawing.plot import MARKERS, LegendEntry, legend_above, number_axis

NUMBERS = st.floats(-1e30, 1e30, allow_subnormal=False)


def test_text_stays_text_in_files_and_pages() -> None:
    canvas = Canvas()
    canvas.add(TextLine(1, 20, "<b> & 猫\x03"))
    for svg in (standalone(canvas.svg(), '"<i>'), inline(canvas.svg(), '"<i>')):
        root = ElementTree.fromstring(svg)
        assert "<b> & 猫 " in [*root.itertext()]
        assert '"<i>' in (root.get("aria-label"), *root.itertext())


@pytest.mark.ci
def test_shapes_have_the_right_position_and_colour_in_a_png() -> None:
    """As a browser draws them: one unit is two pixels of the PNG."""
    canvas = Canvas(50, 20)
    square = np.array([[0.0, 0.0], [10, 0], [10, 10], [0, 10]])
    pixels = np.array([[[255, 0, 0, 255], [0, 255, 0, 255]]], np.uint8)
    canvas.add(Path([square], fill="blue"), Dots(np.array([[25.0, 5.0]]), "orange", 8), Image(30, 0, 20, 10, pixels))
    found = np.asarray(Pillow.open(io.BytesIO(as_png(canvas))).convert("RGB"))
    assert found.shape == (40, 100, 3)
    places = {(10, 10): 0x0072B2, (10, 50): 0xE69F01, (10, 70): 0xFF0000, (10, 90): 0x00FF00, (30, 50): 0xFEFEFE}
    assert {place: int.from_bytes(found[place].tobytes()) for place in places} == places
    assert as_pdf(canvas) == as_pdf(canvas)


@pytest.mark.parametrize(
    ("values", "marks"),
    [
        ([0, 1], ["0.0", "0.2", "0.4", "0.6", "0.8", "1.0"]),
        ([-40, 25000], ["0", "5,000", "10,000", "15,000", "20,000", "25,000"]),
        ([3, 3], ["2.85", "2.90", "2.95", "3.00", "3.05", "3.10", "3.15"]),
        ([], ["0.0", "0.2", "0.4", "0.6", "0.8", "1.0"]),
    ],
)
def test_axis_ticks_are_round_numbers(values: list[float], marks: list[str]) -> None:
    assert [*number_axis(values, margin=0).marks.values()] == marks


@pytest.mark.parametrize(
    ("values", "log", "marks"),
    [
        ([900, 4e7], True, "1e3 1e4 1e5 1e6 1e7"),
        ([900, 4e6], True, "1,000 10,000 100,000 1,000,000"),
        ([1e-5, 1e-3], True, "1e-5 1e-4 1e-3"),
        ([0, 2e7], False, "0 5e6 1e7 1.5e7 2e7"),
    ],
)
def test_the_ticks_of_an_axis_have_one_notation(values, log, marks):
    axis = number_axis(values, log=log, margin=0)
    assert " ".join(axis.marks.values()) == marks.replace("-", "\N{MINUS SIGN}")


@pytest.mark.parametrize(("decades", "step"), [(6, 1), (7, 1), (8, 2), (13, 2), (20, 3)])
def test_a_long_logarithmic_axis_skips_powers_of_ten(decades, step):
    axis = number_axis([0.5, 2 * 10.0**decades], log=True)
    assert list(axis.marks) == [10.0**power for power in range(0, decades + 1, step)]


@pytest.mark.ci
@given(st.lists(NUMBERS, min_size=1, max_size=5), st.booleans(), st.booleans(), st.booleans())
@settings(max_examples=100)
@example([1e-299, 1e30], False, False, True)
@example([1e-199, 1e300], False, False, True)
@example([5e-306], False, False, False)
@example([1e15, 1e15 + 0.125], False, False, True)
def test_an_axis_covers_its_values_and_ticks(values: list[float], zero: bool, whole: bool, log: bool) -> None:
    axis = number_axis(values, from_zero=zero, whole=whole, log=log)
    assert len(axis.marks) <= 9
    for shares in (axis.shares(values), axis.shares([*axis.marks])):
        assert ((shares > -1e-6) & (shares < 1 + 1e-6)).all()


def test_peers_lie_as_far_apart_as_in_their_graph() -> None:
    rows, columns = np.divmod(np.arange(36), 6)  # of a grid
    ways = abs(rows[:, None] - rows) + abs(columns[:, None] - columns)
    edges = np.argwhere(np.triu(ways == 1))
    places = positions(edges, 36)
    apart = np.linalg.norm(places[:, None] - places, axis=2)
    assert np.corrcoef(apart.ravel(), ways.ravel())[0, 1] > 0.97
    lonely = positions(np.array([[0, 1], [0, 2], [0, 3], [4, 5]]), 7)  # a star, a pair and a single peer
    assert np.isfinite(lonely).all()
    assert len(np.unique(lonely.round(2), axis=0)) == 7


@settings(max_examples=25, deadline=None)
@given(
    values=st.lists(
        st.floats(-1e30, 1e30, allow_subnormal=False, exclude_min=True, exclude_max=True), min_size=1, max_size=6
    )
)
def test_any_curve_can_be_drawn(values: list[float]) -> None:
    svg = by_round({"test": (range(len(values)), values)}, "loss").svg()
    ElementTree.fromstring(svg)
    assert not re.search(r"[ML ](nan|-?inf)", svg)


def test_lines_of_one_figure_differ_without_colours() -> None:
    """In their signs; and no more than two have a shade behind them, others have bars."""
    x = np.arange(100)
    for count, shades in ((2, 2), (3, 0)):
        lines = [
            CurveLine(x, x + place, "blue", marker=marker, band=(x, x + place))
            for place, marker in enumerate(MARKERS[:count], 1)
        ]
        paths = [shape for shape in curves(lines, "loss").shapes if isinstance(shape, Path)]
        assert sum(path.opacity < 1 for path in paths) == shades
        signs = [path for path in paths if path.fill and path.opacity == 1]
        assert {len(each.lines) for each in signs} == {7}
        assert len({len(each.lines[0]) for each in signs}) == count


def test_a_wide_figure_takes_more_of_the_page() -> None:
    assert [for_paper(Canvas(width)).points for width in (330, 460, 920)] == [240, 240, 504]


def test_log_axes_have_plain_tick_labels(tmp_path: Path) -> None:
    """Text stays text in the pictures, so that formulas would stay formulas."""
    for values, marks in {
        (0.001, 1.0): ["0.001", "0.01", "0.1", "1"],
        (0.017, 0.042): ["0.02", "0.03", "0.04"],
        (1e-6, 1.0): ["1e−6", "1e−5", "1e−4", "1e−3", "1e−2", "1e−1", "1e0"],
    }.items():
        drawn = by_round({"weight": ([0, 1], values)}, "variance", log=True)
        assert texts(drawn, "end") == marks


@pytest.mark.parametrize(
    "names", [["test"], ["one name of a curve"] * 4, ["short", "the longest of all names of curves"]]
)
def test_a_legend_stays_within_the_figure(names: list[str]) -> None:
    canvas = Canvas()
    height = legend_above(canvas, [LegendEntry(name, "blue", ()) for name in names])
    written = [shape for shape in canvas.shapes if isinstance(shape, TextLine)]
    assert max(text.x + breadth(text.words) for text in written) <= canvas.width
    assert max(text.y for text in written) < height < canvas.height / 3


def test_long_names_in_a_legend_stay_distinct() -> None:
    canvas, names = (
        Canvas(300, 200),
        [f"own_attack:clip_layers_and_more, own_attack:{end}" for end in ("alie", "rewind")],
    )
    legend_above(canvas, [LegendEntry(name, "blue", ()) for name in names])
    assert all(f"{end}<" in canvas.svg() for end in ("alie", "rewind"))


def test_the_texts_below_a_narrow_plot_do_not_overlap() -> None:
    line = CurveLine([0.018, 0.095], [1, 2], "blue")
    canvas = curves(
        [line], "accuracy", x_label="upload (MB)", log_x=True, note="bars: standard deviation", width=COLUMN
    )
    root = ElementTree.fromstring(standalone(canvas.svg(), ""))
    places = {text.text: (float(text.get("x")), float(text.get("y"))) for text in root.iterfind(".//{*}text[@x]")}
    assert places["upload (MB)"][1] + 10 < places["bars: standard deviation"][1] < canvas.height
    ticks = [x for text, (x, _) in places.items() if text.startswith("0.0")]
    assert len(ticks) > 3
    assert min(np.diff(ticks)) > breadth("0.05")
