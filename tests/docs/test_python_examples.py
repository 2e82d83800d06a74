"""The Python scripts of examples/ learn."""

import re
import subprocess
import sys
from pathlib import Path

import forked
import pytest
from paths import ROOT

API_EXAMPLE, MODULE_EXAMPLE = ROOT / "examples/python_api.py", ROOT / "examples/own_module.py"


def printed(example: Path, folder: Path) -> str:
    """What an example prints, warnings as errors."""
    done = forked.script(example, folder)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.ci
def test_python_example_learns(tmp_path: Path) -> None:
    output = printed(API_EXAMPLE, tmp_path)
    accuracy = re.search(r"accuracy (0\.\d+)", output)
    assert accuracy, output
    assert float(accuracy[1]) > 0.8


@pytest.mark.release
def test_custom_module_example_learns(tmp_path: Path) -> None:
    """Its metric is measured each round, and it learns."""
    histories = {
        name: list(map(float, values))
        for name, *values in map(str.split, printed(MODULE_EXAMPLE, tmp_path).splitlines())
    }
    assert {len(values) for values in histories.values()} == {10}
    assert histories["own_module:top_two"][-1] > 0.8
    assert histories["train_loss"][-1] < histories["train_loss"][0]


@pytest.mark.release
def test_all_five_methods_learn_with_custom_modules(tmp_path: Path) -> None:
    example = ROOT / "examples/own_five_methods.py"
    assert example.read_text().count("\n") <= 80
    accuracies = re.findall(r"completed, accuracy (\d+)", printed(example, tmp_path))
    assert len(accuracies) == 4
    assert min(map(int, accuracies)) > 60


@pytest.mark.release
def test_custom_gan_example_samples_the_requested_labels(tmp_path: Path) -> None:
    output = printed(ROOT / "examples/own_gan.py", tmp_path).splitlines()[-1]
    assert output == f"completed (20, 1, 8, 8) {[*range(10)] * 2}"


@pytest.mark.release
@pytest.mark.needs(data=["usps"])
def test_the_defence_paper_has_its_table_and_figures(tmp_path: Path) -> None:
    example = ROOT / "examples/defence_paper.py"
    assert example.read_text().count("\n") < 100
    done = subprocess.run([sys.executable, example], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.count("Difference(") == 6
    table = (tmp_path / "runs/defence/paper.tex").read_text()
    assert all(heading in table for heading in ("exclusion recall", "aggregate seconds", "p (Holm)"))
    assert len(list(tmp_path.glob("runs/defence/runs/*reputation*/figures/by-client-*-trust.svg"))) == 10
