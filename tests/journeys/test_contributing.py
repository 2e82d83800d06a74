"""The components that CONTRIBUTING.md and docs/components.md show do what these pages say."""

import json
from pathlib import Path
from typing import Any

import forked
import pytest
from documents import fences
from paths import ROOT

pytestmark = pytest.mark.ci

RECIPES = {
    fence.text.partition("\n")[0].removeprefix("# "): fence.text
    for page in ("CONTRIBUTING.md", "docs/components.md")
    for fence in fences((ROOT / page).read_text("utf-8"), "python")
}
"""The file that a code block names in its first line -> the block."""


def printed_after(recipe: str, program: str, folder: Path) -> Any:
    """Run a recipe and then a program, whose last line of output is JSON."""
    done = forked.python(f"{RECIPES[recipe]}\nimport json\nfrom fedgen import Experiment, run\n{program}", folder)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


UNDER_ATTACK = """
def accuracy(rule):
    return run(Experiment(
        data={"clients": 10, "partition": "iid"},
        training={"epochs": 5},
        federation={"rounds": 10, "cohort": 1.0},
        aggregation=rule,
        byzantine={"attack": {"name": "sign_flip", "scale": 4.0}, "clients": 3},
        runtime={"backend": "serial"},
    )).metrics["accuracy"]

print(json.dumps([accuracy({"rule": "mean"}), accuracy({"rule": "medoid", "f": 3})]))
"""


def test_the_rule_of_the_first_change_withstands_an_attack(tmp_path: Path) -> None:
    mean, medoid = printed_after("fedgen/aggregation/medoid.py", UNDER_ATTACK, tmp_path)
    assert mean < 0.5 < 0.8 < medoid


UNDER_LABEL_SKEW = """
def accuracy(method):
    data = {"clients": 20, "partition": {"name": "dirichlet", "alpha": 0.1}}
    tables = {"federation": {"rounds": 20, "cohort": 10}, "runtime": {"backend": "serial"}}
    return run(Experiment(data=data, training={"method": method, "steps": 20}, **tables)).metrics["accuracy"]

print(json.dumps([accuracy(method) for method in ("sgd", "steady_sgd", {"name": "steady_sgd", "pull": 0.0})]))
"""


def test_the_method_of_the_guide_beats_the_baseline_on_non_iid_clients(tmp_path: Path) -> None:
    plain, steady, without = printed_after("fedgen/methods/steady_sgd.py", UNDER_LABEL_SKEW, tmp_path)
    assert steady > plain == without


BESIDE_REFERENCE = """
def weights(engine, rounds):
    result = run(Experiment(
        data={"clients": 6},
        training={"engine": engine, **TRAINING},
        federation={"rounds": rounds, "cohort": 1.0},
        runtime={"backend": "serial"},
    ))
    return torch.cat([each.detach().flatten() for each in result.model().parameters()])

first, second, trained = weights("reference", 1), weights("reference", 2), weights("autograd", 2)
print(json.dumps(float((trained - second).norm() / (second - first).norm())))
"""


@pytest.mark.parametrize(
    "training",
    [
        {"proximal": 0.1, "optimizer": {"momentum": 0.5}},
        {"method": "fedsyn", "steps": 2, "optimizer": {"name": "sgd", "lr": 0.1}},
    ],
    ids=["classifier", "gan"],
)
def test_the_engine_of_the_guide_takes_the_steps_of_the_reference(training: dict[str, Any], tmp_path: Path) -> None:
    program = f"TRAINING = {training}\n{BESIDE_REFERENCE}"
    assert printed_after("fedgen/training/engines/autograd.py", program, tmp_path) < 1e-3
