"""`context.optimizer` keeps its state as the built-in loop does, and an attacker's own rate has no schedule."""

import json
from copy import deepcopy

import pytest
import torch
from stored_faults import faults_of
from torch.nn.functional import cross_entropy

import fedgen
from fedgen.federation import Federation

MOMENTUM = {"name": "sgd", "lr": 0.05, "momentum": 0.9}
GOSSIP = {"mode": "gossip"}


def step(model, optimizer, x, y):
    optimizer.zero_grad()
    cross_entropy(model(x), y).backward()
    optimizer.step()


def fit(model, loader, context):
    optimizer = context.optimizer(model)
    for x, y in loader:
        step(model, optimizer, x, y)


def fit_with_an_optimizer_per_batch(model, loader, context):
    for x, y in loader:
        step(model, context.optimizer(model), x, y)


def fit_a_copy(model, loader, context):
    local = deepcopy(model)
    fit(local, loader, context)
    model.load_state_dict(local.state_dict())


def fit_beside_another_module(model, loader, context):
    fit(deepcopy(model), [(-x, y) for x, y in [(torch.ones(2, 1, 8, 8), torch.tensor([0, 1]))]], context)
    fit(model, loader, context)


def experiment(federation, rounds=4, **training):
    return fedgen.Experiment(
        data={"clients": 5, "partition": "iid"},
        model={"name": "mlp", "hidden": [8]},
        training={"steps": 2, "optimizer": MOMENTUM, "schedule": "exponential", **training},
        federation={"rounds": rounds, **federation},
        **({"gossip": {"topology": "ring"}} if federation == GOSSIP else {}),
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


@pytest.mark.ci
@pytest.mark.release(unless=["fit-federation5-training5"])
@pytest.mark.parametrize(
    ("loop", "federation", "training"),
    [
        (fit, GOSSIP, {}),
        (fit, GOSSIP, {"keep_optimizer": False}),
        (fit, GOSSIP, {"optimizer": {"name": "adam", "lr": 0.01}}),
        (fit, GOSSIP, {"optimizer": {"name": torch.optim.Adagrad, "lr": 0.01}}),
        (fit, {"cohort": 3}, {}),
        (fit, {"cohort": 3}, {"keep_optimizer": True, "optimizer": {"name": "adam", "lr": 0.01}}),
        (fit_with_an_optimizer_per_batch, GOSSIP, {}),
        (fit_a_copy, GOSSIP, {}),
        (fit_beside_another_module, GOSSIP, {}),
    ],
)
def test_a_custom_loop_equals_the_built_in_one(loop, federation, training, run_in):
    built_in = run_in(experiment(federation, **training), "built-in")
    own = run_in(experiment(federation, fit=loop, **training), "own")
    torch.testing.assert_close(own.model().state_dict(), built_in.model().state_dict(), atol=1e-4, rtol=1e-3)
    assert not [warning for warning in own.warnings if "keep_optimizer" in warning]


@pytest.mark.ci
def test_the_state_survives_a_resume(run_in):
    short = run_in(experiment(GOSSIP, rounds=2, fit=fit, optimizer="adam"), "resumed")
    whole = experiment(GOSSIP, fit=fit, optimizer="adam")
    assert fedgen.run(whole, short.folder, resume=True).sha256 == run_in(whole, "whole").sha256


@pytest.mark.ci
def test_plain_sgd_keeps_nothing(run_in):
    assert run_in(experiment(GOSSIP, fit=fit, optimizer="sgd")).client_sha256 is None


@pytest.mark.parametrize(("own", "rate"), [({"lr": 0.2}, 0.2), ({"epochs": 2}, 0.05 * 0.99**50)])
def test_only_an_attacker_without_a_rate_of_its_own_follows_the_schedule(own, rate):
    attacked = experiment({}).replace(byzantine={"clients": [0], "attack": {"name": "backdoor", **own}})
    assert Federation(attacked).attackers_method.learner.trainer.optimizer_of(50).lr == pytest.approx(rate)


@pytest.mark.parametrize(
    ("tables", "fault"),
    [
        ({"training": {"fit": fit}}, "context.optimizer"),
        ({"training": {"fit": fit, "optimizer": "sgd"}}, ""),
        ({"byzantine": {"clients": [0], "attack": {"name": "backdoor", "lr": 0.2}}}, "own lr"),
        ({"byzantine": {"clients": [0], "attack": "backdoor"}}, ""),
    ],
)
def test_a_run_that_began_with_either_fault_gets_a_warning(tables, fault, run_in):
    folder = run_in(experiment(GOSSIP, rounds=1).replace(**tables)).folder
    assert not faults_of(folder)
    environment = json.loads((folder / "environment.json").read_text())
    for name in ("attacker_schedule", "fit_optimizer_state"):
        environment["corrections"].remove(name)
    (folder / "environment.json").write_text(json.dumps(environment))
    assert [fault in each for each in faults_of(folder)] == [True] * bool(fault)


def fit_with_closure(model, loader, context):
    optimizer = context.optimizer(model)
    for x, y in loader:

        def closure(x=x, y=y):
            optimizer.zero_grad()
            loss = cross_entropy(model(x), y)
            loss.backward()
            return loss

        optimizer.step(closure)


@pytest.mark.ci
def test_lbfgs_starts_anew_in_every_round(run_in):
    training = {"fit": fit_with_closure, "optimizer": {"name": torch.optim.LBFGS, "lr": 0.01, "max_iter": 3}}
    by_default = run_in(experiment(GOSSIP, rounds=2, **training), "default")
    assert by_default.sha256 == run_in(experiment(GOSSIP, rounds=2, keep_optimizer=False, **training), "anew").sha256


@pytest.mark.ci
@pytest.mark.release(unless=["optimizer1"])
@pytest.mark.parametrize("optimizer", [MOMENTUM, {"name": torch.optim.Adagrad, "lr": 0.05}])
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
def test_a_sparse_embedding_keeps_its_state_like_a_dense_one(optimizer, run_in):
    tokens = torch.arange(120).view(40, 3) % 17
    samples = torch.utils.data.TensorDataset(tokens, tokens[:, 0] % 2)
    weights = []
    for sparse in (False, True):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.EmbeddingBag(17, 4, sparse=sparse), torch.nn.Linear(4, 2))
        settings = experiment(GOSSIP, fit=fit, optimizer=optimizer)
        settings = settings.replace(data={"train": samples}, model={"name": model})
        weights.append(run_in(settings, str(sparse)).model().state_dict())
    torch.testing.assert_close(*weights)
