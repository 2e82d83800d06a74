"""The current code gives the results of the last release, bit for bit, except for the declared differences.

Both versions run the experiments of tests/helpers/release_cases.py on this machine, because hashes depend on the
processor and on the version of torch.
"""

import json
import os
import sys

import pytest
import torch
from paths import HELPERS, ROOT
from release_cases import CASES
from released_code import RELEASE, call, extract_code

from fedgen import resume

BEFORE_MOVED_MODULES = "746f9cfd5888849cee488b066da2de025180a5fb"

DECLARED_DIFFERENCES: dict[tuple[str, str], str] = {
    ("regression", aspect): "rows with equal inputs stay on one side of the split" for aspect in ("hashes", "metrics")
} | {
    (name, aspect): "GANs are trained by autograd, and FedSyn replays"
    for name in ("fedsyn", "servergen")
    for aspect in ("hashes", "metrics")
}
"""(experiment, "hashes" or "metrics") -> why it differs from the release. Empty it when `RELEASE` changes."""


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    """The results of the release and of the current code, for the experiments that are selected, such as with -k."""
    tests = [item for item in request.session.items if item.name.startswith("test_results_equal_those_of_the_release")]
    names = [item.callspec.params["name"] for item in tests]

    def run_cases(code):
        out = tmp_path_factory.mktemp("runs")
        environment = os.environ | {"PYTHONPATH": str(code)}
        call(sys.executable, HELPERS / "release_cases.py", code, out, *names, cwd=out, env=environment)
        return json.loads((out / "results.json").read_text())

    return run_cases(extract_code(RELEASE, tmp_path_factory)), run_cases(ROOT)


def differences(released, current):
    """Describe how the results of an experiment differ, by aspect. A new metric is not a difference."""
    found = {}
    if released["hashes"] != current["hashes"]:
        found["hashes"] = f"{released['hashes']} -> {current['hashes']}"
    now = current["metrics"]
    values = {name: (repr(old), repr(now.get(name, "missing"))) for name, old in released["metrics"].items()}
    if changed := [f"{name}: {old} -> {new}" for name, (old, new) in values.items() if old != new]:
        found["metrics"] = ", ".join(changed)
    return found


@pytest.mark.ci
@pytest.mark.parametrize("name", CASES)
def test_results_equal_those_of_the_release(name, results):
    released, current = (each[name] for each in results)
    assert "error" not in released, released["error"]
    assert "error" not in current, current["error"]
    assert released["metrics"]
    found = differences(released, current)
    declared = {aspect for experiment, aspect in DECLARED_DIFFERENCES if experiment == name}
    undeclared = {aspect: text for aspect, text in found.items() if aspect not in declared}
    assert not undeclared, f"if this is intended, give the reason in DECLARED_DIFFERENCES: {undeclared}"
    assert declared == found.keys(), "a declared difference no longer exists; remove it from DECLARED_DIFFERENCES"


@pytest.mark.ci
def test_each_experiment_has_its_own_hashes(results):
    """Equal hashes would mean that the settings of an experiment have no effect."""
    assert len({tuple(result["hashes"]) for result in results[0].values()}) == len(results[0])


SUBCLASS = """
from fedgen.topology.lattices import Ring

class CustomRing(Ring):
    pass
"""

RELEASED_PROGRAM = """
import fedgen, torch

experiment = fedgen.Experiment(
    data={"clients": 3, "partition": "iid"},
    model={"name": "resnet"},
    training={"steps": 1, "batch_size": 8},
    federation={"mode": "gossip", "rounds": 1},
    gossip={"topology": "released_subclass:CustomRing"},
    runtime={"backend": "serial"},
    tracking={"report": False},
)
module, x = fedgen.run(experiment, "run").model().eval(), torch.ones(2, 1, 8, 8)
longer = fedgen.run(experiment.replace(federation={"rounds": 2}), "longer")
torch.save((module, x, module(x), longer.sha256), "saved.pt")
"""


@pytest.mark.release
def test_a_saved_module_and_a_run_with_a_subclass_survive_moved_modules(user_module, tmp_path, tmp_path_factory):
    released_code = extract_code(BEFORE_MOVED_MODULES, tmp_path_factory)
    user_module("released_subclass", SUBCLASS)
    call(sys.executable, "-c", RELEASED_PROGRAM, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(released_code)})
    assert b"fedgen.models.resnet" in (tmp_path / "saved.pt").read_bytes()
    module, x, outputs, longer_sha256 = torch.load(tmp_path / "saved.pt", weights_only=False)
    torch.testing.assert_close(module(x), outputs)
    assert resume(tmp_path / "run", rounds=2).sha256 == longer_sha256


def test_each_declared_difference_has_an_experiment_and_a_reason():
    for (name, aspect), reason in DECLARED_DIFFERENCES.items():
        assert name in CASES
        assert aspect in ("hashes", "metrics")
        assert reason.strip()


@pytest.mark.parametrize(
    ("change", "aspects"),
    [
        ({"hashes": ["a", "c"]}, {"hashes"}),
        ({"metrics": {"loss": 0.5 + 1e-16, "auc": None}}, {"metrics"}),
        ({"metrics": {"loss": 0.5}}, {"metrics"}),
        ({"metrics": {"loss": 0.5, "auc": None, "recall": 1.0}}, set()),
    ],
)
def test_changed_and_missing_values_are_differences(change, aspects):
    released = {"hashes": ["a", "b"], "metrics": {"loss": 0.5, "auc": None}}
    assert differences(released, released | change).keys() == aspects
