"""Exact diffusion: the optimum that it reaches, its defaults and what it refuses."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError
from fedgen.basics.notes import WarningNote
from fedgen.federation import Federation
from fedgen.federation.defaults.exact_diffusion import DISTURBED, RELIABLE, ROBUST
from fedgen.federation.notes.gossip_notes import gossip_notes
from fedgen.methods.exact_diffusion import DRIFT

PEERS, STEPS, LR = 5, 3, 0.05
EXACT = {"name": "exact_diffusion", "decay": 1.0, "gain": 1.0, "warmup": 0}
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(PEERS, 8, 3, generator=GENERATOR) * torch.linspace(0.5, 1.5, PEERS)[:, None, None]
Y = torch.randn(PEERS, 8, generator=GENERATOR) + X[:, :, 0] * torch.arange(PEERS)[:, None]


def squared_error(model, batch):
    return (model(batch[0])[:, 0] - batch[1]).square().mean()


def regression(method, rounds, **tables):
    """Return least squares on a ring, with full batches and another solution at each peer."""
    model = nn.Linear(3, 1, bias=False)
    nn.init.zeros_(model.weight)
    training = {
        "method": method,
        "compute_loss": squared_error,
        "optimizer": {"lr": LR},
        "steps": STEPS,
        "batch_size": 8,
    }
    return Experiment(
        data={"train": [*map(TensorDataset, X, Y, strict=True)], "test": TensorDataset(X[0], Y[0]), "validation": 0},
        model={"name": model},
        training=training,
        federation={"mode": "gossip", "rounds": rounds, "evaluate_every": rounds},
        gossip={"topology": "ring", "seed_agreement": True},
        runtime={"backend": "serial"},
        tracking={"report": False},
    ).replace(**tables)


def weights_of(result):
    return torch.cat([result.model(client=peer).weight.detach() for peer in range(PEERS)])


@pytest.mark.release
def test_peers_reach_the_common_optimum_with_the_bytes_of_plain_gossip(run_in):
    optimum = torch.linalg.lstsq(X.flatten(0, 1), Y.flatten()).solution
    plain, exact = (
        run_in(regression(method, 70, training={"steps": 1}), name) for name, method in (("a", "sgd"), ("b", EXACT))
    )
    assert (weights_of(exact) - optimum).abs().max() < 0.02 < 0.1 < (weights_of(plain) - optimum).abs().max()
    assert exact.records[-1].bytes == plain.records[-1].bytes


@pytest.mark.release
@pytest.mark.parametrize(
    "tables",
    [
        {"training": {"compression": {"name": "qsgd", "levels": 63, "bucket": 128}}},
        {"training": {"schedule": lambda round: 1e-4 if round in (3, 4) else 1}},
        {"faults": {"dropout": 0.2}, "gossip": {"mixing": "metropolis_hastings"}},
    ],
    ids=["fine quantisation", "a rising rate", "dropouts"],
)
def test_peers_reach_the_optimum_in_spite_of(tables, run_in):
    optimum = torch.linalg.lstsq(X.flatten(0, 1), Y.flatten()).solution
    result = run_in(regression({**EXACT, "gain": 0.5}, 45, **tables))
    assert (weights_of(result) - optimum).abs().max() < 0.02


@pytest.mark.ci
def test_the_model_that_a_peer_pulls_after_an_absence_does_not_enter_its_correction():
    federation = Federation(regression(EXACT, 9))
    method, peers = federation.method, torch.arange(PEERS)
    broadcast = method.broadcast({"model": torch.zeros(PEERS, 3)}, 0)
    state = method.client_update(broadcast, federation.block(peers, torch.zeros(3), {}, 0)).client_state
    for returning, changes in ((frozenset(), True), (frozenset(range(PEERS)), False)):
        block = federation.block(peers, torch.ones(3), state, 4)
        update = method.client_update(replace(broadcast, returning=returning), block)
        assert update.client_state[DRIFT].any() == changes


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({}, RELIABLE),
        ({"faults": {"loss": 0.1}}, DISTURBED),
        ({"faults": {"churn": 0.1}}, DISTURBED),
        ({"gossip": {"seed_agreement": False}}, DISTURBED),
        ({"gossip": {"topology": "epidemic"}}, DISTURBED),
        ({"aggregation": {"wrappers": ["variance_correction"]}}, DISTURBED),
        ({"aggregation": {"rule": "auto"}}, {**ROBUST, "half_life": 60}),
        ({"gossip": {"self_weight": 0.25}}, DISTURBED),  # the least eigenvalue is -0.5
        ({"training": {"method": {"name": "exact_diffusion", "decay": 1.0}}}, {**RELIABLE, "decay": 1.0}),
    ],
)
def test_the_defaults_depend_on_rule_graph_and_faults(tables, expected, tiny):
    experiment = tiny(
        training={"method": "exact_diffusion"},
        federation={"mode": "gossip"},
        gossip={"topology": "ring", "seed_agreement": True},
    ).replace(**tables)
    assert Federation(experiment).experiment.training.method.params == {"half_life": 0, **expected}


@pytest.mark.parametrize(("given", "warns"), [({}, False), ({"gain": 0.3}, True)])
def test_a_constant_gain_under_attack_gets_a_warning(given, warns, tiny):
    experiment = tiny(
        training={"method": {"name": "exact_diffusion", **given}},
        federation={"mode": "gossip"},
        aggregation={"rule": "median"},
        byzantine={"clients": 1, "attack": "alie"},
    )
    notes = gossip_notes(Federation(experiment))
    assert any(isinstance(note, WarningNote) and "half_life" in note for note in notes) == warns


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"gossip": {"topology": "ring", "self_weight": 0.1}}, "diverges"),
        ({"gossip": {"topology": {"name": np.eye(12) / 2 + np.roll(np.eye(12), 1, 0) / 2}}}, "diverges"),
        ({"training": {"optimizer": {"name": "sgd", "momentum": 0.9}}}, "plain SGD"),
        ({"training": {"compression": "qsgd"}}, "training.compression"),
        ({"training": {"wrappers": ["worker_momentum"]}}, "worker_momentum"),
        ({"aggregation": {"wrappers": ["delta_sum"]}}, "delta_sum"),
        ({"gossip": {"clock": "events"}, "federation": {"rounds": 30}}, "events"),
        ({"federation": {"server_optimizer": {"name": "sgd", "momentum": 0.5}}}, "server_optimizer"),
        ({"federation": {"mode": "star"}}, "only among peers"),
    ],
)
def test_unsound_combinations_are_refused(tables, words, tiny, run_in):
    with pytest.raises(SettingError, match=words):
        run_in(tiny(training={"method": EXACT}, federation={"mode": "gossip"}).replace(**tables))


@pytest.mark.release
def test_the_optimisers_of_the_example_beat_plain_gossip(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    import gossip_optimisers as example

    plain, *others = (example.accuracy(name, rounds=20) for name in example.OPTIMISERS)
    assert min(others) > plain + 0.03


def test_the_balanced_softmax_of_the_example_adds_the_label_shares_only_in_training(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    from balanced_softmax import balanced_softmax as compute_loss

    batch = torch.zeros(4, 2), torch.zeros(4, dtype=torch.int64)
    assert compute_loss(nn.Identity().train(), batch)["loss"].item() == pytest.approx(-np.log(0.85))
    assert compute_loss(nn.Identity().eval(), batch)["loss"].item() == pytest.approx(-np.log(0.5))
