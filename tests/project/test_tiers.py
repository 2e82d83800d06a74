"""The markers that give a test its tier (tests/helpers/tiers.py), covering sets, and continued runs."""

import ast
import subprocess
import sys
from itertools import product

import pytest
from covering import covering_set
from paths import HELPERS, ROOT
from tiers import tier_of


@pytest.mark.ci(only=["ci", "ci and release"])
@pytest.mark.release(unless=["quick", "ci"])
@pytest.mark.parametrize("case", ["quick", "ci", "release", "ci and release"])
def test_a_case_has_the_latest_tier_whose_marker_applies_to_it(case, request):
    assert tier_of(request.node) == case.split()[-1]


@pytest.mark.covering_set
@pytest.mark.parametrize("first", range(3))
@pytest.mark.parametrize("second", range(3))
def test_ci_has_a_covering_set_whichever_cases_are_collected(first, second, request):
    assert tier_of(request.node) == ("quick" if first == second else "release")


MISSPELT = """
import pytest

@pytest.mark.release(unless=["c"])
@pytest.mark.parametrize("case", "ab")
def test_it(case): pass
"""


@pytest.mark.ci
def test_a_marker_that_names_no_case_is_refused(tmp_path):
    (tmp_path / "test_it.py").write_text(MISSPELT)
    environment = {"PYTHONPATH": str(HELPERS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tiers"]
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == pytest.ExitCode.INTERRUPTED
    assert "test_it has no case unless=['c']" in ended.stdout


def test_no_journey_is_left_to_the_release_test():
    for file in (ROOT / "tests/journeys").glob("*.py"):
        attributes = {node.attr for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Attribute)}
        assert not attributes & {"release", "covering_set"}, file


@pytest.mark.parametrize("sizes", [(2, 2), (9, 2), (3, 7, 4)])
def test_a_covering_set_has_every_value_in_the_fewest_cases(sizes):
    cases = list(product(*map(range, sizes)))
    chosen = covering_set(cases, required=[cases[1]])
    assert cases[1] in chosen
    assert len(chosen) == max(sizes)
    assert tuple(len(set(values)) for values in zip(*chosen, strict=True)) == sizes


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


@pytest.mark.ci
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
