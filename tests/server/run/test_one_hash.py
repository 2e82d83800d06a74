"""An experiment has one result on every backend, with any number of workers, and after an interruption.

The experiments are in tests/helpers/hash_cases.py. Each has one serial reference run, which all its tests share.
"""

import shutil
from functools import cache
from unittest.mock import patch

import pytest
from hash_cases import CASES, RULES
from killed import rewind_to_half
from paths import ROOT
from toy_app_folder import write_app

from fedgen import resume, run
from fedgen.federation import Federation
from fedgen.server.experiment_file import load_experiment

QUICK = {
    ("ditto", "serial"),
    ("fedsyn, LoRA", "serial"),
    ("ggeur, bounded, flag", "serial"),
    ("gossip, corrected", "serial"),
    ("median under sign_flip", "serial"),
    ("shared spsa", "serial"),
    ("mean under none", "ray"),
}
"""The cases that `make test` runs: each of the five methods, an attack, and Ray."""

ON_EVERY_BACKEND = ("fedsyn", "ggeur, bounded, flag", "gossip, corrected", "shared spsa")
"""CI runs these cases, which have the five methods, on every backend."""

HELPERS = [str(ROOT / "tests" / "helpers")]
"""The folder in which Ray's workers find the custom components of the cases."""


def parameters():
    for name, case in CASES.items():
        in_ci = ["serial", "processes", "ray", "collective"] if name in ON_EVERY_BACKEND else case.in_ci.split()
        for backend in dict.fromkeys(["serial", "processes", "ray", *in_ci]):
            marks = [pytest.mark.needs("ray")] if backend in ("ray", "collective") else []
            if (name, backend) not in QUICK:
                marks.append(pytest.mark.ci if backend in in_ci else pytest.mark.release)
            yield pytest.param(name, backend, marks=marks)


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """reference(name) -> the result of an undisturbed serial run."""
    return cache(lambda name: run(CASES[name].experiment(), tmp_path_factory.mktemp("reference") / "run"))


def outcome(result):
    """Return all that must be equal: the hashes, and the metrics, traffic and simulated time of every round."""
    rounds = [repr((each.metrics, each.bytes, each.clients, each.simulated_s)) for each in result.records]
    clients = result.folder / "clients.csv"
    return result.state, result.sha256, result.client_sha256, rounds, clients.exists() and clients.read_text()


@pytest.mark.release(
    unless=[
        "mean under none-serial",
        "mean under none-ray",
        "median under sign_flip-serial",
        "auto-serial",
        "learned weights under gradient ascent-ray",
        "gradient ascent in gossip-ray",
        "sgd with sgd on deferred-serial",
        "sgd with sgd on planar-serial",
        "sgd with sgd on sequential-serial",
        "sgd with sgd on vmap-serial",
        "worker momentum-serial",
        "feddyn-serial",
        "ditto-serial",
        "local-serial",
        "gossip-serial",
        "gossip, median-serial",
        "gossip, corrected-serial",
        "gossip, corrected-processes",
        "gossip, corrected-collective",
        "gossip, epidemic-serial",
        "exact diffusion-processes",
        "exact diffusion, robust and lossy-serial",
        "delta sum-serial",
        "timed spsa-processes",
        "ggeur, gathered-serial",
        "ggeur, bounded, flag-serial",
        "ggeur, bounded, flag-ray",
        "ggeur, trimmed mean-serial",
        "ggeur in ticks-serial",
        "fedsyn-processes",
        "fedsyn-collective",
        "fedsyn, BatchNorm-serial",
        "fedsyn, LoRA-serial",
        "fedsyn in gossip, robust Gaussian start-collective",
        "shared spsa-serial",
        "shared spsa-ray",
        "shared spsa in gossip-collective",
        "own algorithm-processes",
    ]
)
@pytest.mark.parametrize(("name", "backend"), list(parameters()))
def test_a_run_and_its_resumed_half_equal_the_serial_run(name, backend, reference, tmp_path):
    expected, experiment, folder = reference(name), CASES[name].experiment(), tmp_path / "run"
    assert expected.state == "completed"
    assert sum(record.clients.admitted for record in expected.records) >= 8
    if backend == "serial":
        shutil.copytree(expected.folder, folder)
    else:
        runtime = {"backend": "ray", "transport": backend} if backend == "collective" else {"backend": backend}
        there = run(experiment.replace(runtime={**runtime, "workers": 2}), folder, search_path=HELPERS)
        assert outcome(there) == outcome(expected)
    run_state = rewind_to_half(folder, experiment.federation.rounds)
    if name.startswith("ticks"):
        assert len(run_state.loop_state["deliveries"]), "messages are in flight"
    assert outcome(resume(folder)) == outcome(expected)


@pytest.mark.ci
@pytest.mark.parametrize(
    "name", ["median under sign_flip", "gossip, lossy", "ticks, push_pull, median", "ggeur, summed"]
)
def test_a_completed_run_that_is_given_more_rounds_equals_the_longer_run(name, reference, tmp_path):
    experiment = CASES[name].experiment()
    run(experiment.replace(federation={"rounds": 1}), tmp_path / "run")
    longer, expected = resume(tmp_path / "run", rounds=experiment.federation.rounds), reference(name)
    assert (longer.sha256, longer.client_sha256) == (expected.sha256, expected.client_sha256)


@pytest.mark.ci
@pytest.mark.release(unless=["median under sign_flip"])
@pytest.mark.needs("ray")
@pytest.mark.parametrize("name", CASES)
def test_the_number_of_workers_may_change_with_a_resume(name, reference, tmp_path):
    experiment, expected = CASES[name].experiment(), outcome(reference(name))
    # The resume reuses the other three workers of the last case, which take far longer to start than to compute.
    with patch("fedgen.server.pools.on_ray.ray_supervisor.end_idle_workers"):
        there = run(experiment.replace(runtime={"backend": "ray", "workers": 1}), tmp_path / "run", search_path=HELPERS)
    assert outcome(there) == expected
    rewind_to_half(tmp_path / "run", experiment.federation.rounds)
    assert outcome(resume(tmp_path / "run", overrides={"runtime.workers": 4})) == expected


def test_the_work_is_spread_over_blocks():
    assert len(Federation(CASES["mean under none"].experiment()).cohort(0, everyone=False)) == 3


@pytest.mark.release
def test_different_experiments_have_different_hashes(reference):
    assert len({reference(name).sha256 for name in RULES}) == len(RULES)


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_a_flower_app(tmp_path, monkeypatch):
    app = write_app(tmp_path / "app", monkeypatch)
    settings = {"training.method.run_config": {"noise": 0.1, "fraction": 0.8}, "tracking.report": False}
    here, there = (
        run(load_experiment(app, settings | runtime), tmp_path / str(len(runtime)), search_path=[str(app)])
        for runtime in ({"runtime.backend": "serial"}, {"runtime.backend": "ray", "runtime.workers": 1})
    )
    assert (there.state, there.sha256) == ("completed", here.sha256)
