"""A test that the command line names runs or is skipped with a reason, and pytest says what it leaves out."""

import re
import subprocess
import sys

import needs
import pytest
from paths import HELPERS, ROOT

pytestmark = pytest.mark.ci

FILES = {
    "pytest.ini": "[pytest]\naddopts = -m 'not extra and not slow'\nmarkers =\n extra\n slow\n",
    "conftest.py": """
from named_tests import NamedTests

def commands_of(items):
    return {item: f"make {marker.name}" for item in items for marker in item.iter_markers() if not marker.args}

def pytest_configure(config):
    config.pluginmanager.register(NamedTests(config, commands_of))
""",
    "folder/test_mixed.py": """
import pytest

def test_quick(): pass

@pytest.mark.extra
@pytest.mark.parametrize("case", "ab")
def test_costly(case): pass

@pytest.mark.slow
class TestClass:
    def test_method(self): pass
""",
    "test_skipping.py": """
import pytest

pytest.importorskip("no_such_package", reason="needs an extra")

def test_it(): pass
""",
}


def run_pytest(folder, *arguments, **options):
    """Return the output of a run that succeeds."""
    command = [sys.executable, "-m", "pytest", "-q", *arguments]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, **options)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture
def output_of(tmp_path):
    (tmp_path / "folder").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    environment = {"PYTHONPATH": str(HELPERS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    # In the shared folder, pytest would delete the files of an earlier run of the suite, which can take a minute.
    basetemp = f"--basetemp={tmp_path / 'temporary'}"
    return lambda *arguments: run_pytest(tmp_path, basetemp, *arguments, env=environment)


def summary(output):
    return output.splitlines()[-1].partition(" in ")[0]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["folder/test_mixed.py"], "4 passed"),
        (["folder/test_mixed.py::test_costly"], "2 passed"),
        (["folder/test_mixed.py::test_costly[a]"], "1 passed"),
        (["folder/test_mixed.py::test_costly[a]@group"], "1 passed"),
        (["folder/test_mixed.py::TestClass"], "1 passed"),
        (["folder", "-k", "test_costly"], "2 passed, 2 deselected"),
        (["folder", "-m", ""], "4 passed"),
        (["folder/test_mixed.py", "-m", "slow"], "1 passed, 3 deselected"),
    ],
    ids=["file", "function", "case", "group", "class", "keyword", "all markers", "own marker"],
)
def test_named_tests_run(arguments, expected, output_of):
    output = output_of(*arguments)
    assert summary(output) == expected
    assert "Left" not in output


@pytest.mark.parametrize("name", ["test_skipping.py", "test_skipping.py::test_it"])
@pytest.mark.parametrize("import_mode", ["importlib", "prepend"])
def test_a_named_test_of_a_file_that_skips_itself_gives_the_reason(name, import_mode, output_of):
    output = output_of(name, "--doctest-modules", f"--import-mode={import_mode}")
    assert summary(output) == "1 skipped"
    assert "needs an extra" in output


@pytest.mark.parametrize("options", [[], ["-p", "xdist.plugin", "-n", "1"]], ids=["serial", "xdist"])
def test_a_folder_says_how_many_cases_it_leaves_to_which_command(options, output_of):
    output = output_of("folder", *options)
    assert summary(output).startswith("1 passed")
    assert "Left 2 cases to `make extra`.\nLeft 1 case to `make slow`." in output


@pytest.mark.release
def test_the_suite_applies_this_to_its_own_tiers():
    named = "tests/aggregation/test_variance_correction.py::test_the_variance_is_kept_while_peers_train"
    output = run_pytest(ROOT, "--collect-only", named, "tests/ggeur", "tests/gpu/test_emulator.py")
    assert named in output.splitlines()
    assert "tests/gpu/test_emulator.py::" in output
    assert {"make test TIER=ci", "make releasetest"} <= set(re.findall(r"Left \d+ cases? to `(.*)`", output))


NEEDING_EXTRAS = """
import pytest

@pytest.mark.ci
@pytest.mark.needs("docs")
def test_with_a_marker(): assert False

@pytest.mark.ci
def test_with_an_import(): import absent_extra

@pytest.mark.ci
def test_with_a_misspelt_import(): import misspelt

def test_of_make_test(): import absent_extra

@pytest.mark.needs("gpu")
def test_on_a_gpu(): pass
"""


@pytest.mark.release
def test_only_later_tiers_are_skipped_for_a_missing_extra(tmp_path):
    (tmp_path / "test_all.py").write_text(NEEDING_EXTRAS)
    (tmp_path / "conftest.py").write_text(
        "import needs\n"
        "needs.PACKAGE_OF_EXTRA['docs'] = 'absent_extra'\n"
        "def pytest_configure(config): config.pluginmanager.register(needs)"
    )
    environment = {"PYTHONPATH": str(HELPERS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CUDA_VISIBLE_DEVICES": ""}
    command = [sys.executable, "-m", "pytest", "-q", "-rfs"]
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout
    assert summary(output).startswith("2 failed, 3 skipped")
    assert re.findall(r"FAILED \S+::(\w+)", output) == ["test_with_a_misspelt_import", "test_of_make_test"]
    assert needs.reason_for("absent_extra") in output
    assert needs.NEEDS_CUDA in output
