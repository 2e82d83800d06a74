"""The list that moves costly cases to later tiers (tests/helpers/tiers.py), covering sets, and continued runs."""

import json
import subprocess
import sys
from itertools import product
from types import SimpleNamespace

import pytest
import tiers
from covering import covering_set, cross_products
from paths import HELPERS, ROOT


@pytest.mark.parametrize("case", ["listed", "other", pytest.param("kept", marks=pytest.mark.quick)])
def test_only_a_listed_case_is_moved(case, request):
    file, function, _ = tiers.path_of(request.node)
    tiers.assign_tiers([request.node], {"ci": {}, "release": {file: {function: ["listed", "kept"]}}})
    assert bool(request.node.get_closest_marker("exhaustive")) == (case == "listed")


FILE = "tests/project/test_tiers.py"


def case_of(function, case, marker=None):
    return SimpleNamespace(
        nodeid=f"{FILE}::{function}[{case}]",
        callspec=SimpleNamespace(id=case),
        get_closest_marker=lambda name: name == marker,
    )


@pytest.mark.parametrize(
    ("was_listed", "seconds", "is_listed"),
    [
        (False, [9], False),
        (False, [9, 9], True),
        (False, [9, 0.01, 9], False),
        (False, [0.01, 9, 9, 9], True),
        (False, [0.2, 0.2], False),
        (True, [], True),
        (True, [0.01], True),
        (True, [0.01, 0.01], False),
        (True, [0.01, 9, 0.01], True),
        (True, [0.2, 0.2], True),
    ],
)
def test_a_case_moves_in_both_directions_if_its_timings_agree(was_listed, seconds, is_listed):
    log = "\n".join(json.dumps([f"{FILE}::test_it", "a", each]) for each in seconds)
    table = {"ci": {FILE: {"test_it": ["a"]}} if was_listed else {}, "release": {}}
    cases = [case_of("test_it", "a"), case_of("test_it", "b")]
    updated = tiers.updated_table(table, cases, tiers.read_timings(log))
    assert updated == {"ci": {FILE: {"test_it": ["a"]}} if is_listed else {}, "release": {}}


def test_timings_move_no_case_that_a_marker_or_the_release_tier_holds():
    cases = [case_of("test_it", "quick", "quick"), case_of("test_it", "extra", "extra"), case_of("test_late", "a")]
    table = {"ci": {}, "release": {FILE: {"test_late": "all"}}}
    for seconds in (0.01, 9):
        assert tiers.updated_table(table, cases, {tiers.name_of(case): [seconds] * 2 for case in cases}) == table


def test_deleted_tests_are_dropped_and_files_that_were_not_collected_kept():
    kept = {"tests/docs/test_site.py": {"test_it": "all"}}
    listed = {**kept, "tests/deleted.py": {"test_it": "all"}, FILE: {"test_deleted": "all"}}
    updated = tiers.updated_table({"ci": listed, "release": listed}, [case_of("test_it", "a")], {})
    assert updated == {"ci": kept, "release": kept}


def test_a_written_selection_contains_exactly_the_chosen_cases():
    paths = [*product(["test_one"], "abcdef"), ("test_other", "")]
    for choice in product([False, True], repeat=len(paths)):
        chosen = {"test_one": dict(zip("abcdef", choice, strict=False)), "test_other": {"": choice[-1]}}
        selection = json.loads(tiers.as_text(tiers.shortest_selection(chosen)))
        assert tuple(tiers.contains(selection, path) for path in paths) == choice


def test_no_new_test_can_fall_into_the_release_tier():
    for file, functions in json.loads(tiers.TABLE.read_text())["release"].items():
        assert isinstance(functions, dict), file
        assert all(cases == "all" or isinstance(cases, list) for cases in functions.values()), file
        assert "except" not in functions, file


@pytest.mark.parametrize("sizes", [(2, 2), (9, 2), (3, 7, 4)])
def test_a_covering_set_has_every_value_in_the_fewest_cases(sizes):
    cases = list(product(*map(range, sizes)))
    chosen = covering_set(cases, required=[cases[1]])
    assert cases[1] in chosen
    assert len(chosen) == max(sizes)
    assert tuple(len(set(values)) for values in zip(*chosen, strict=True)) == sizes


def test_cases_on_a_gpu_form_no_product_with_the_others():
    def case(device, rule):
        callspec = SimpleNamespace(id=f"{device}-{rule}", _idlist=[device, rule])
        return SimpleNamespace(nodeid="test_rules", callspec=callspec, get_closest_marker=lambda name: name == device)

    on_cpu, on_mock, on_gpu = ([case(device, rule) for rule in ("flag", "krum")] for device in ("cpu", "mock", "gpu"))
    assert list(cross_products(on_cpu + on_mock + on_gpu)) == [on_cpu + on_mock]


@pytest.mark.extra
def test_the_release_test_repeats_only_the_hypothesis_tests_of_ci():
    drawn = "tests/aggregation/test_admission_decisions.py::test_f_is_the_largest_that_the_rows_allow"
    fixed = f"{FILE}::test_no_new_test_can_fall_into_the_release_tier"
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "", "--release", drawn, fixed]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert [line for line in ended.stdout.splitlines() if "::" in line] == [drawn]


TESTS = """
import os, pytest

@pytest.fixture
def failing_teardown():
    yield
    assert "FIXED" in os.environ

@pytest.mark.xdist_group("one")
class TestAll:
    @pytest.mark.parametrize("text", ["a@b"])
    def test_passes(self, text): pass
    def test_fails(self): assert "FIXED" in os.environ
    def test_fails_later(self, failing_teardown): pass
"""


@pytest.mark.extra
def test_a_run_with_a_log_of_passed_cases_continues_with_the_others(tmp_path):
    (tmp_path / "test_all.py").write_text(TESTS)
    (tmp_path / "conftest.py").write_text(
        "from passed_log import PassedLog\n"
        "def pytest_configure(config): config.pluginmanager.register(PassedLog(config.rootpath / 'passed'))"
    )

    def summary(**variables):
        environment = {"PYTHONPATH": str(HELPERS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
        command = [sys.executable, "-m", "pytest", "-q", "-p", "xdist.plugin", "-n", "1", "--dist", "loadgroup"]
        command.append(f"--basetemp={tmp_path / 'temporary'}")
        ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        return ended.returncode, ended.stdout.splitlines()[-1].partition(" in ")[0]

    assert summary() == (1, "1 failed, 2 passed, 1 error")
    assert summary(FIXED="1") == (0, "2 passed")
    assert summary() == (0, "no tests ran")
