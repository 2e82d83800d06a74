"""An honest client's exception fails a simulation, unless an attack or a divergence explains it."""

import os

import pytest
import torch
from torch.nn.functional import cross_entropy

import fedgen

MODES = {
    "star": {"federation": {"rounds": 4, "cohort": 1.0}},
    "buffered": {"federation": {"rounds": 4, "buffer": 3, "concurrency": 6}},
    "gossip": {"federation": {"rounds": 4, "mode": "gossip"}},
    "asynchronous": {"federation": {"rounds": 40, "mode": "gossip"}, "gossip": {"clock": "events"}},
}


def fit(model, loader, context, clients=(1,), first_round=1):
    if context.client in clients and context.round >= first_round and not os.path.exists("repaired"):
        raise ValueError("a batch of one")
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()


def experiment(mode="star", backend="serial", byzantine=(), **settings):
    return fedgen.Experiment(
        data={"clients": 6, "partition": "iid"},
        training={"fit": {"name": fit, **settings}, "steps": 1},
        byzantine=dict(byzantine),
        runtime={"backend": backend, **({"workers": 2} if backend == "processes" else {})},
        tracking={"report": False},
        **MODES[mode],
    )


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.ci
@pytest.mark.release(unless=["buffered-serial", "star-processes"])
@pytest.mark.parametrize(("mode", "backend"), [*((mode, "serial") for mode in MODES), ("star", "processes")])
def test_the_run_fails_with_the_frames_and_resumes(mode, backend, tmp_path):
    with pytest.raises(fedgen.RunFailed, match=r"(client|peer) 1 failed.*a batch of one") as caught:
        fedgen.run(experiment(mode, backend), "run", progress=False)
    assert "in fit" in caught.value.user_traceback
    (tmp_path / "repaired").touch()
    resumed = fedgen.run(experiment(mode, backend), "run", resume=True, progress=False)
    assert resumed.state == "completed"
    assert resumed.sha256 == fedgen.run(experiment(mode), "whole", progress=False).sha256


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.parametrize("clients", [[1], [0, 1, 2, 3, 4, 5]], ids=["one", "all"])
def test_after_an_attack_the_run_gives_a_number(mode, clients):
    attack = {"clients": [0], "attack": "sign_flip", "stop": 0}
    attacked = experiment(mode, byzantine=attack, clients=clients)
    fedgen.run(attacked.replace(federation={"rounds": 1}), "run", progress=False)
    result = fedgen.run(attacked, "run", resume=True, progress=False)  # which must remember the attack
    assert (result.state, result.rounds) == ("degraded", 4)
    assert 0 <= result.metrics["accuracy"] <= 1


@pytest.mark.ci
def test_before_an_attack_only_the_attacker_may_raise():
    attack = {"clients": [0], "attack": "sign_flip", "start": 3}
    assert fedgen.run(experiment(byzantine=attack, clients=[0]), "attacker", progress=False).state == "degraded"
    with pytest.raises(fedgen.RunFailed, match="client 1 failed"):
        fedgen.run(experiment(byzantine=attack), "honest", progress=False)


@pytest.mark.ci
def test_an_exception_on_a_model_that_is_not_finite_is_tolerated():
    overflowing = experiment().replace(federation={"server_optimizer": {"name": "sgd", "lr": 1e300}})
    result = fedgen.run(overflowing, "run", progress=False)
    assert not all(torch.isfinite(each).all() for each in result.model().parameters())
    assert result.records[1].clients.failed == 1
