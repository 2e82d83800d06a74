"""Formulas of columns: what they give, how they are written, and where a text is none."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.errors import SettingError
from fedgen.plugins.tables.formulas import Formula, bounds

NAMES = ("net", "quantity", "price per day")
NUMBERS = st.integers(-5000, 5000).map(lambda number: number / 100)


@st.composite
def texts(draw: st.DrawFn) -> str:
    """Sums of products, with names and brackets."""
    piece = st.sampled_from(["net", "quantity", "`price per day`", "2", "1.19", "(net + 3)", "(quantity - net)"])
    terms = draw(st.lists(st.lists(piece, min_size=1, max_size=3).map(" * ".join), min_size=1, max_size=3))
    return draw(st.sampled_from([" + ", " - "])).join(terms)


def plain(text: str, cells: dict[str, float]) -> float:
    """As Python computes it."""
    return float(eval(text.replace("`price per day`", "price"), {**cells, "price": cells["price per day"]}))


@pytest.mark.ci
@given(texts(), st.tuples(NUMBERS, NUMBERS, NUMBERS))
@settings(max_examples=100)
def test_a_formula_gives_what_python_does_however_it_is_written(text: str, numbers: tuple[float, ...]) -> None:
    cells = dict(zip(NAMES, numbers, strict=True))
    arrays = {name: np.array([value]) for name, value in cells.items()}
    try:
        formula = Formula.read(text)
    except SettingError:  # all of it cancels out
        assert abs(plain(text, cells)) < 1e-6
        return
    for same in (formula, Formula.read(str(formula))):
        assert np.allclose(same(arrays), plain(text, cells), rtol=1e-9, atol=1e-6)


@pytest.mark.ci
@given(texts(), st.lists(st.tuples(NUMBERS, NUMBERS), min_size=3, max_size=3), st.sampled_from([0, 0.3, 0.7, 1]))
@settings(max_examples=100)
def test_no_number_lies_beyond_the_bounds(text: str, ends: list[tuple[float, float]], part: float) -> None:
    ranges = {name: (min(pair), max(pair)) for name, pair in zip(NAMES, ends, strict=True)}
    try:
        formula = Formula.read(text)
    except SettingError:
        return
    low, high = bounds(formula, ranges)
    inside = formula({name: np.array([own[0] + part * (own[1] - own[0])]) for name, own in ranges.items()})
    assert low - 1e-6 <= float(np.broadcast_to(inside, 1)[0]) <= high + 1e-6


def test_division_by_zero_gives_a_missing_value() -> None:
    formula = Formula.read("total / (2 × quantity)")
    cells = {"total": np.array([6.0, 1.0, np.nan]), "quantity": np.array([3.0, 0.0, 1.0])}
    assert formula(cells).tolist()[0] == 1.0
    assert np.isnan(formula(cells)[1:]).all()
    assert Formula.read(str(formula)) == formula


@pytest.mark.parametrize(
    ("text", "piece"),
    [
        ("", "'its end'"),
        ("a - a", "'0'"),
        ("a +", "'its end'"),
        ("a b", "'b'"),
        ("2 a", "'a'"),
        ("(a + b", "'its end'"),
        ("a / (b + c)", "'/'"),
        ("a / 0", "'/'"),
        ("a ** b", "'*'"),
        ("__import__(os)", "'('"),
        ("a = b", "'= b'"),
    ],
)
def test_an_invalid_formula_is_refused(text: str, piece: str) -> None:
    with pytest.raises(SettingError) as error:
        Formula.read(text)
    assert f"has {piece} in an unexpected position" in str(error.value)
