"""Each of the five methods learns on real data, and has one hash serially, on Ray, and after a kill and a resume."""

import signal
from functools import cache
from typing import Any, NamedTuple

import forked
import pytest
from heads import ray_head

import fedgen
from fedgen.server.store.logs import read_lines

pytestmark = [
    pytest.mark.ci,
    pytest.mark.needs(data=["usps", "mnist/mnist.npz", "office_caltech10/mobilenetv1_pw12.npz"]),
]


class Case(NamedTuple):
    tables: dict[str, dict[str, Any]]
    metric: str
    least: float
    """The value that the metric must exceed at the end."""


CASES = {
    "FedSyn": Case(
        {
            "data": {"dataset": "usps", "clients": 3, "partition": "iid"},
            "training": {"method": {"name": "fedsyn", "judged": 500, "classifiers": ["knn"]}, "steps": 20},
            "federation": {"rounds": 12, "cohort": 1.0, "evaluate_every": 12},
        },
        "tstr_knn_accuracy",
        0.5,
    ),
    "GGEUR": Case(
        {
            "data": {"dataset": "office_caltech10", "clients": 8, "partition": {"name": "dirichlet", "alpha": 0.1}},
            "model": {"name": "logistic"},
            "training": {"wrappers": ["ggeur"]},
            "federation": {"rounds": 6, "cohort": 1.0},
        },
        "accuracy",
        0.85,
    ),
    "variance correction": Case(
        {
            "data": {"dataset": "mnist", "clients": 12, "partition": "iid"},
            "model": {"name": "mlp", "hidden": [32, 32], "init": "xavier"},
            "training": {"steps": 5, "batch_size": 32},
            "federation": {"mode": "gossip", "rounds": 12, "evaluate_every": 12},
            "gossip": {"topology": {"name": "k_regular", "degree": 4}, "seed_agreement": False},
            "aggregation": {"wrappers": ["variance_correction"]},
        },
        "accuracy",
        0.65,
    ),
    "Flag": Case(
        {
            "data": {"dataset": "usps", "clients": 15, "partition": "iid"},
            "model": {"name": "mlp", "hidden": [32]},
            "federation": {"rounds": 12, "cohort": 1.0},
            "aggregation": {"rule": "flag", "f": 3},
            "byzantine": {"clients": 3, "attack": {"name": "sign_flip", "scale": 4.0}},
        },
        "accuracy",
        0.75,
    ),
    "SPSA": Case(
        {
            "data": {"dataset": "usps", "clients": 8, "partition": "iid"},
            "model": {"name": "logistic"},
            "training": {"method": {"name": "spsa", "samples": 8}},
            "federation": {"rounds": 40, "cohort": 1.0, "evaluate_every": 40},
        },
        "accuracy",
        0.65,
    ),
}

KILLED = """
import os, signal

class Killer(fedgen.Observer):
    def round(self, record):
        if record.round == {last_round}:
            os.kill(os.getpid(), signal.SIGKILL)

fedgen.run(fedgen.Experiment(**{tables}), "run", observers=[Killer()])
"""


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """undisturbed(method) -> the result of a serial run."""

    def result_of(method):
        experiment = fedgen.Experiment(**CASES[method].tables, runtime={"backend": "serial"})
        return fedgen.run(experiment, tmp_path_factory.mktemp("undisturbed") / "run")

    return cache(result_of)


@pytest.fixture(scope="module", params=["serial", "ray"])
def runtime(request):
    if request.param == "serial":
        yield {"backend": "serial"}
    else:
        # At Ray's default priority, its workers get almost no CPU time beside other tests.
        with ray_head(RAY_worker_niceness="0") as address:
            yield {"backend": "ray", "address": address, "workers": 2}


@pytest.mark.parametrize("method", CASES)
def test_a_method_learns(method, undisturbed):
    result, case = undisturbed(method), CASES[method]
    assert result.state == "completed", result.message
    assert result.metrics[case.metric] > case.least
    assert (result.folder / "report.html").exists()


@pytest.mark.parametrize("method", CASES)
def test_a_killed_run_resumes_to_the_hash_of_an_undisturbed_one(method, runtime, undisturbed, tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    expected = undisturbed(method)
    half = expected.rounds // 2
    tables = CASES[method].tables | {"runtime": runtime | {"checkpoint_every": half}}
    killed = forked.python(KILLED.format(tables=tables, last_round=half + 1), tmp_path)
    assert killed.returncode == -signal.SIGKILL, killed.stderr

    resumed = forked.command(tmp_path, "resume", "run")
    assert resumed.returncode == 0, resumed.stderr
    result, events = fedgen.Result.open(tmp_path / "run"), read_lines(tmp_path / "run/events.jsonl")
    (continued,) = (event["reason"] for event in events if event["event"] == "resumed")
    assert continued == f"continued before round {half}"
    assert (result.sha256, result.metrics) == (expected.sha256, expected.metrics)
