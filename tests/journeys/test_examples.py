"""The example of all five methods, and the one with DistributedDataParallel."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from five_methods_example import assert_attackers_are_weighted_down, example, results_in, run_script  # noqa: F401
from paths import ROOT

pytestmark = pytest.mark.ci


def test_the_quick_form_of_the_five_methods_learns_and_weights_the_attackers_down(example, tmp_path):
    run_script(tmp_path, "--quick")
    results = results_in(tmp_path)
    classifier, adapted = results["classifier"], results["adaptation"]
    assert classifier.metrics["accuracy"] > 0.6
    assert adapted.metrics["accuracy"] > adapted.initial_metrics["accuracy"] + 0.02
    assert_attackers_are_weighted_down(example("figures"), classifier, adapted)
    assert 'src="figure.png"' in (tmp_path / "runs/five-methods/index.html").read_text("utf-8")


def test_flag_defends_distributed_data_parallel(tmp_path: Path) -> None:
    example = ROOT / "examples/flag_ddp.py"
    assert example.read_text().count("\n") <= 40 + 5  # five lines let GradScaler see an overflow
    done = subprocess.run([sys.executable, example], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert int(re.findall(r"accuracy (\d+)", done.stdout)[0]) > 80
