"""The assignment of test cases to `make test`, `make extratest` and SLOW=1 (tests/helpers/costs.py)."""

import json
from types import SimpleNamespace

import pytest
from costs import CI_BUDGET_S, QUICK_BUDGET_S, assign_cases, merge_log, within_budget

FUNCTION = "tests/project/test_costs.py::test_example"


class Case:
    """The part of a pytest item that `assign_cases` uses."""

    def __init__(self, name, markers):
        self.nodeid, self.callspec = f"{FUNCTION}[{name}]", SimpleNamespace(id=name)
        self.markers = {marker.name: marker for marker in markers}
        self.get_closest_marker = self.markers.get

    def add_marker(self, name):
        self.markers[name] = getattr(pytest.mark, name)


def suites(names, costs, *markers):
    cases = [Case(name, markers) for name in names]
    assign_cases(cases, {FUNCTION: costs})
    return ["weekly" if "slow" in case.markers else "extra" if "extra" in case.markers else "quick" for case in cases]


def test_cases_are_assigned_by_cost_and_not_by_position():
    costs = {"a": 2 * CI_BUDGET_S, "b": QUICK_BUDGET_S, "c": 0.01, "d": 0.01}
    assert suites("abcd", costs, pytest.mark.extra_cases) == ["weekly", "extra", "quick", "quick"]
    assert suites("abcd", costs) == ["weekly", "quick", "quick", "quick"]


def test_cases_without_a_recorded_cost_stay_in_ci():
    assert suites("ab", {}) == ["quick", "quick"]
    assert suites("ab", {}, pytest.mark.extra_cases) == ["quick", "extra"]
    assert suites("ab", {"b": 999}, pytest.mark.extra) == ["extra", "extra"]


def test_a_function_keeps_a_case_even_if_its_cheapest_one_was_removed():
    assert suites("ab", {"a": 999, "b": 998, "removed": 0.01}) == ["weekly", "quick"]


def test_markers_override_the_budget():
    costs = {"a": 100, "b": 200, "c": 300}
    assert suites("abc", costs, pytest.mark.all_cases) == ["quick"] * 3
    assert suites("abc", costs, pytest.mark.ci_budget(300)) == ["quick", "quick", "weekly"]


def test_new_parameter_values_come_before_cheaper_combinations():
    costs = {"mean-star": 1, "krum-gossip": 1, "mean-gossip": 1, "median-star": 2}
    assert within_budget(costs, 4) == {"mean-star", "krum-gossip", "median-star"}


def test_the_log_updates_the_table_and_keeps_the_cases_that_did_not_run(tmp_path):
    log, table = tmp_path / "log", tmp_path / "table"
    table.write_text(json.dumps({FUNCTION: {"a": 5, "b": 9}, "tests/removed.py::test": {"a": 5, "b": 9}}))
    log.write_text(f'["{FUNCTION}", "a", 3]\n["{FUNCTION}", "a", 4]\n')
    merge_log(log, table)
    assert json.loads(table.read_text()) == {FUNCTION: {"a": 4, "b": 9}}
