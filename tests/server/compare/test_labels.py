"""What is printed of settings is never what is compared: equal labels stand for equal values."""

from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
from drawn import texts
from hypothesis import given, settings
from hypothesis import strategies as st
from labelled_runs import run_of

from fedgen.server.compare.differences import UNSET, as_hashable, differing
from fedgen.server.compare.labels import common_settings, format_distinctly
from fedgen.server.compare.page import write_comparison
from fedgen.server.compare.plots.figures import figures
from fedgen.server.compare.plots.scales import scales
from fedgen.server.compare.runs import with_settings
from fedgen.server.compare.selection.choose import choice_of
from fedgen.server.compare.table import table_of

KINDS: dict[str, list[Any]] = {
    "close numbers": [0.003, 0.0030001, 0.0030002, 0.1],
    "near one": [0.9, 0.99995, 0.99999],
    "the last digit": [0.3, 0.1 + 0.2, 1e300],
    "one": [1, 1.0, True, "1"],
    "nothing": [None, "none", [], ["none"], "-"],
    "lists": [[*range(40)], [*range(39), 41], [1, 2], ["1 + 2"], [[1, 2], [3]], [[1], [2, 3]]],
    "close lists": [[0.1, 0.20001], [0.1, 0.20002]],
    "parts": [
        {"name": "adam", "beta2": 0.99995}, {"name": "adam", "beta2": 0.99999}, "adam (beta2 1)", {"name": "sgd"},
    ],
}  # fmt: skip


@pytest.mark.parametrize("kind", KINDS)
def test_distinct_values_get_separate_rows_curves_and_selection_candidates(kind: str, monkeypatch) -> None:
    monkeypatch.setattr("fedgen.server.drawing.plot.wrap_name", lambda name, width: [name])  # one text for each name
    values = KINDS[kind]
    several = [run_of(place, {"extra": value}) for place, value in enumerate(values)]
    table = table_of(with_settings(several))
    assert [len(row.runs) for row in table.rows] == [1] * len(values)
    assert len({*(row.labels[0] for row in table.rows)}) == len(values)
    assert {row.estimates["accuracy"].mean for row in table.rows} == {place / 100 for place in range(len(values))}
    [drawn] = figures(table, [("training.extra",)])
    assert len(set(texts(drawn.canvas, "start"))) == len(values)
    choice = choice_of(with_settings(several), "validation_accuracy", ["training.extra"])
    assert [run.folder for run in choice.runs] == [several[-1].folder]
    assert len(choice.others) == len(values) - 1


@pytest.mark.ci
@given(
    st.lists(
        st.floats(allow_nan=False, allow_subnormal=False)
        | st.integers()
        | st.booleans()
        | st.none()
        | st.text(max_size=3),
        min_size=1,
    )
)
@settings(max_examples=100)
def test_labels_are_equal_where_values_are(values: list[Any]) -> None:
    for (one, label), (other, other_label) in combinations(zip(values, format_distinctly(values), strict=True), 2):
        assert (label == other_label) == (type(one) is type(other) and one == other)


def test_labels_have_no_more_digits_than_they_need() -> None:
    assert format_distinctly([0.1, 1 / 3, 2.0, 1e-5]) == ["0.1", "0.3333", "2", "1e-05"]
    assert format_distinctly([0.00001, 0.0030001, 0.0030002]) == ["1e-05", "0.0030001", "0.0030002"]


def test_parameters_of_a_component_lie_on_its_axis() -> None:
    """A study varies whole optimisers, which differ in one parameter alone."""
    runs = [
        run_of(10 * row + column, {"optimizer": {"name": "sgd", "lr": lr}, "epochs": epochs})
        for row, lr in enumerate((0.0030001, 0.0030002))
        for column, epochs in enumerate((1, 2))
    ]
    table = table_of(with_settings(runs))
    found = scales(table, [("training.optimizer",)])
    assert [(scale.name, sorted(scale.words.values())) for scale in found] == [
        ("learning rate", ["0.0030001", "0.0030002"]),
        ("local epochs", ["1", "2"]),
    ]
    heat_map = figures(table, [("training.optimizer",)])[0]
    assert texts(heat_map.canvas, "middle")[-6:] == ["0", "1.0", "0", "10.0", "11.0", "10.0"]


def test_settings_that_vary_together_keep_their_positions() -> None:
    """None and 1 beside 1 and None: both would be "1"."""
    pairs = [(None, 1), (1, None), (1, 1), (2, 2)]
    runs = [run_of(place, {"a": a, "b": b}) for place, (a, b) in enumerate(pairs)]
    [scale] = scales(table_of(with_settings(runs)), [("training.a", "training.b")])
    assert len({*scale.words.values()}) == 4


def test_common_settings_have_all_their_digits() -> None:
    assert common_settings([{"training": {"lr": 0.0030001}}]) == "training.lr = 0.0030001"


@pytest.mark.ci
def test_long_values_fit_into_the_name_of_a_file(tmp_path: Path) -> None:
    runs = [
        run_of(place, {"a": place % 2, "b": place // 2 % 2, "clients": [*range(100 + place // 4)]})
        for place in range(8)
    ]
    write_comparison(tmp_path, "study", table_of(with_settings(runs)))
    assert len([*tmp_path.glob("figures/accuracy-map-*.svg")]) == 2


def test_settings_unused_by_a_mode_do_not_count_as_differences() -> None:
    """A star has no degree, gossip no cohort; what follows from the mode is no difference either."""
    star = {"federation": {"mode": "star", "cohort": 0.5}, "gossip": {"topology": {"name": "ring"}, "clock": "rounds"}}
    gossip = {
        "federation": {"mode": "gossip", "cohort": 0.1},
        "gossip": {"topology": {"name": "full"}, "clock": "rounds"},
    }
    weights = {"star": "samples", "gossip": "equal"}
    runs = [
        run_of(place, {"attack": attack}, **tables, aggregation={"weights": weights[tables["federation"]["mode"]]})
        for place, (attack, tables) in enumerate((attack, tables) for attack in "ab" for tables in (star, gossip))
    ]
    table = table_of(with_settings(runs))
    assert list(table.names.values()) == ["attack", "mode"]
    heat_map = figures(table, [("training.attack",), ("federation.mode",)])[0]
    assert texts(heat_map.canvas, "middle")[-6:] == ["0", "1.0", "0", "2.0", "3.0", "2.0"]


def test_a_setting_that_varies_in_one_mode_does_not_split_the_runs_of_the_other() -> None:
    configs = [
        {"federation": {"mode": "star", "cohort": 5}, "gossip": {"topology": {"name": "ring", "degree": 2}}},
        *({"federation": {"mode": "gossip", "cohort": 9}, "gossip": {"topology": {"name": "ring", "degree": degree}}}
          for degree in (2, 4)),
    ]  # fmt: skip
    found = differing(configs)
    assert found == {"federation.mode": ["star", "gossip", "gossip"], "gossip.topology.degree": [UNSET, 2, 4]}
    assert format_distinctly(found["gossip.topology.degree"]) == ["-", "2", "4"]


def test_a_key_that_an_older_file_lacks_has_its_default() -> None:
    configs = [{"data": {"clients": 10}}, {"data": {"clients": 10, "client_test": 0.0}}]
    assert differing(configs) == {}
    configs[1]["data"]["client_test"] = 0.5
    assert differing(configs) == {"data.client_test": [0.0, 0.5]}


def test_a_component_without_parameters_equals_its_name() -> None:
    assert as_hashable({"name": "mean"}) == as_hashable("mean")
    assert as_hashable({"name": "mean", "f": 1}) != as_hashable("mean")


@pytest.mark.parametrize(("names", "is_shown"), [("abc", False), ("aab", True), ("aaa", True)])
def test_a_revision_is_shown_unless_it_follows_from_the_name(names: str, is_shown: bool) -> None:
    sources = [{"name": f"owner/{name}", "revision": str(number)} for number, name in enumerate(names)]
    encoders = [{"name": "encoded", "encoder": each["name"], "revision": each["revision"]} for each in sources]
    for datasets in (sources, encoders, [{"name": "encoded", "dataset": each} for each in sources]):
        columns = differing([{"data": {"dataset": each}} for each in datasets])
        assert ("revision" in str(columns)) == is_shown
