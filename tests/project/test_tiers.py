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


def test_cases_on_a_gpu_form_no_product_with_the_others():
    def case(device, rule):
        callspec = SimpleNamespace(id=f"{device}-{rule}", _idlist=[device, rule])
        return SimpleNamespace(nodeid="test_rules", callspec=callspec, get_closest_marker=lambda name: name == device)

    on_cpu, on_mock, on_gpu = ([case(device, rule) for rule in ("flag", "krum")] for device in ("cpu", "mock", "gpu"))
    assert list(cross_products(on_cpu + on_mock + on_gpu)) == [on_cpu + on_mock]


@pytest.mark.extra
def test_the_release_test_repeats_only_the_hypothesis_tests_of_ci():
    drawn = "tests/aggregation/test_admission_decisions.py::test_f_is_the_largest_that_the_rows_allow"
    fixed = "tests/project/test_tiers.py::test_slow_cases_are_added_and_deleted_functions_dropped"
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
        ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        return ended.returncode, ended.stdout.splitlines()[-1].partition(" in ")[0]

    assert summary() == (1, "1 failed, 2 passed, 1 error")
    assert summary(FIXED="1") == (0, "2 passed")
    assert summary() == (0, "no tests ran")
