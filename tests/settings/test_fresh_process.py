"""Experiment files load in a process that has imported no part yet, whose names are checked first."""

import subprocess
import sys
from pathlib import Path

import forked
import pytest
from paths import ROOT

EXAMPLES = ROOT / "examples"

LOOK = """
import sys
from pathlib import Path
from fedgen.server.experiment_file import read_text
from fedgen.settings.experiment import Experiment
from fedgen.settings.parsing import parse_toml
from fedgen.settings.names import check_names

path = Path(sys.argv[1])
check_names(parse_toml(read_text(path), str(path)), Experiment)
print("no mistake")
"""


@pytest.mark.release
def test_an_example_with_nested_components_has_no_error_before_they_are_imported() -> None:
    words = [sys.executable, "-c", LOOK, str(EXAMPLES / "fedsyn.toml")]
    done = subprocess.run(words, capture_output=True, text=True, check=False, cwd=EXAMPLES.parent)
    assert done.stdout == "no mistake\n", done.stderr


@pytest.mark.ci
@pytest.mark.release(unless=["robust"])
@pytest.mark.parametrize("purpose", ["fedsyn", "spsa", "gossip", "robust"])
def test_every_starter_passes_the_check(purpose: str, tmp_path: Path) -> None:
    code = "from fedgen.server.cli import main\nraise SystemExit(main({words}))"
    made = forked.python(code.format(words=["init", "it.toml", "--for", purpose]), tmp_path)
    checked = forked.python(code.format(words=["run", "it.toml", "--check"]), tmp_path)
    assert (made.returncode, checked.returncode) == (0, 0), made.stderr + checked.stderr
