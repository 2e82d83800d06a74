"""The list that moves costly cases to later tiers (tests/helpers/tiers.py)."""

import json
from itertools import product

import pytest
import tiers
from covering import covering_set


@pytest.mark.parametrize("case", ["listed", "other", pytest.param("kept", marks=pytest.mark.quick)])
def test_only_a_listed_case_is_moved(case, request):
    function, _ = tiers.name_of(request.node)
    tiers.assign_tiers([request.node], {"ci": {}, "release": {function: ["listed", "kept"]}})
    assert bool(request.node.get_closest_marker("exhaustive")) == (case == "listed")


def test_slow_cases_are_added_and_deleted_functions_dropped(request):
    function, _ = tiers.name_of(request.node)
    log = "\n".join(json.dumps([function, *entry]) for entry in [("a", 9), ("b", 9), ("a", 0.001)])
    table = {"ci": {}, "release": {"tests/deleted.py::test_it": [""]}}
    assert tiers.add_slow_cases(log, table) == {"ci": {function: ["b"]}, "release": {}}


@pytest.mark.parametrize("sizes", [(2, 2), (9, 2), (3, 7, 4)])
def test_a_covering_set_has_every_value_in_the_fewest_cases(sizes):
    cases = list(product(*map(range, sizes)))
    chosen = covering_set(cases, required=[cases[1]])
    assert cases[1] in chosen
    assert len(chosen) == max(sizes)
    assert tuple(len(set(values)) for values in zip(*chosen, strict=True)) == sizes
