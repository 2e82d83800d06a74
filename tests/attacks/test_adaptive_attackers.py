"""Backdoor attackers that optimise their trigger against the global model, or train with settings of their own."""

from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from fedgen.attacks.backdoor import Backdoor
from fedgen.clients.client_failures import train_survivors
from fedgen.contracts.attack import GlobalModel
from fedgen.errors import SettingError
from fedgen.federation import Federation

OPTIMIZED = {"name": "backdoor", "pattern": "optimized", "target": 3}


def linear_model(seed=0):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 2))


def known(build):
    x = torch.rand(40, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    return GlobalModel(build, lambda module, x, y: cross_entropy(module(x), y), x, torch.ones(40, dtype=torch.int64))


def test_the_trigger_for_a_linear_model_is_the_best_corner_of_its_range(federation):
    run_info = replace(federation.run_info, input_shape=(1, 8, 8))
    attack = Backdoor(run_info=run_info, pattern="optimized", value=2.0)
    x = torch.full((1, 1, 8, 8), 0.25)
    stamped, _ = attack.adapted(known(linear_model)).triggered(x, torch.ones(1))
    weight = linear_model()[1].weight.view(2, 8, 8)
    expected = x.clone()
    expected[..., -3:, -3:] = 2.0 * (weight[0] > weight[1])[-3:, -3:]
    assert torch.equal(stamped, expected)
    assert (attack.triggered(x, torch.ones(1))[0][..., -3:, -3:] == 2).all()


@pytest.mark.ci
@pytest.mark.parametrize("name", ["backdoor", "dba", "neurotoxin"])
def test_attackers_train_on_the_trigger_for_the_model_that_they_receive(name, tiny):
    federation = Federation(tiny(byzantine={"attack": OPTIMIZED | {"name": name, "share": 1.0}, "clients": [0]}))
    triggers = []
    for replica in (0, 1, 0):
        row = federation.method.initial_state(replica)["model"]
        block = federation.poisoned(federation.block(torch.tensor([0, 1]), row, {}, 0))
        tested = federation.evaluation_for(-1, row)
        triggers.append(block.x[0, 0, ..., -3:, -3:])
        assert torch.equal(triggers[-1], tested.x[0, ..., -3:, -3:])
        assert torch.equal(block.x[1], federation.block(block.clients, row, {}, 0).x[1])
    assert not torch.equal(triggers[0], triggers[1])
    assert torch.equal(triggers[0], triggers[2])


@pytest.mark.release
def test_an_optimised_trigger_succeeds_more_often_than_the_square_and_scores_the_saved_model_alike(tiny, run_in):
    def attacked(pattern):
        byzantine = {"attack": OPTIMIZED | {"pattern": pattern, "share": 0.1}, "clients": 1}
        tables = {"training": {"steps": 10}, "federation": {"rounds": 8, "cohort": 12}}
        return run_in(tiny(byzantine=byzantine, **tables), pattern)

    square, optimized = attacked("square"), attacked("optimized")
    assert optimized.metrics["backdoor_rate"] > 2 * square.metrics["backdoor_rate"]
    assert optimized.saved_metrics["backdoor_rate"] == optimized.metrics["backdoor_rate"]


@pytest.mark.ci
def test_a_saved_model_with_merged_adapters_is_scored_with_its_trigger(tiny, run_in):
    model = {"name": "mlp", "hidden": [8], "trained": {"name": "lora", "rank": 2}}
    result = run_in(tiny(model=model, byzantine={"attack": OPTIMIZED | {"trigger_steps": 4}, "clients": 2}))
    assert result.saved_metrics["backdoor_rate"] == pytest.approx(result.metrics["backdoor_rate"], abs=0.02)


@dataclass(frozen=True, kw_only=True)
class RandomlyLabelled(Backdoor):
    def triggered(self, x, y):
        x, y = super().triggered(x, y)
        return x, torch.randint_like(y, 10)


@pytest.mark.ci
def test_the_hooks_of_a_subclass_stay_seeded_and_get_the_optimised_trigger(tiny, registered):
    registered("attack", "randomly_labelled")(RandomlyLabelled)

    def tested(name):
        federation = Federation(tiny(byzantine={"attack": OPTIMIZED | {"name": name}, "clients": 2}))
        return federation.evaluation_for(-1, federation.method.initial_state(0)["model"])

    first, second = tested("randomly_labelled"), tested("randomly_labelled")
    assert torch.equal(first.y, second.y)
    assert torch.equal(first.x, tested("backdoor").x)


@pytest.mark.ci
def test_the_trigger_is_optimised_through_frozen_layers(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgen.models.inspection.find_frozen.MIN_FROZEN_PARAMETERS", 1)
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path))
    model = {"name": "mlp", "hidden": [16, 16], "trained": "head"}
    federation = Federation(tiny(model=model, byzantine={"attack": OPTIMIZED, "clients": 2}))
    assert federation.learner.model.frozen.calls
    trigger = federation.evaluation_for(-1, federation.method.initial_state(0)["model"]).x[0, ..., -3:, -3:]
    assert trigger.min() < 0.5 < trigger.max()


def updates_of(experiment):
    federation = Federation(experiment)
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 0)
    return train_survivors(federation, broadcast, federation.block(torch.arange(4), broadcast.start, {}, 0))[0]


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("method", ["sgd", "scaffold", "fednova"])
@pytest.mark.parametrize(
    ("own", "as_training"),
    [({"lr": 0.02}, {"optimizer": {"lr": 0.02}}), ({"epochs": 2}, {"epochs": 2, "steps": None})],
    ids=["lr", "epochs"],
)
def test_only_attackers_train_with_their_own_settings(own, as_training, method, tiny):
    def updates(attack, training):
        byzantine = {"attack": {"name": "backdoor", **attack}, "clients": [0, 2]}
        return updates_of(tiny(byzantine=byzantine, training={"method": method, **training}))

    mixed, usual, changed = updates(own, {}), updates({}, {}), updates({}, as_training)
    assert not torch.allclose(usual.rows, changed.rows)
    assert torch.equal(mixed.weights, usual.weights)
    for clients, expected in (([0, 2], changed), ([1, 3], usual)):
        torch.testing.assert_close(mixed.rows[clients], expected.rows[clients])
        torch.testing.assert_close(mixed.metrics["train_loss"][clients], expected.metrics["train_loss"][clients])
        for name, value in expected.client_state.items():
            torch.testing.assert_close(mixed.client_state[name][clients], value[clients])


@pytest.mark.parametrize(
    ("attack", "tables", "named"),
    [
        (OPTIMIZED, {"federation": {"mode": "gossip"}}, "federation.mode"),
        (OPTIMIZED | {"value": 0.0}, {}, "value = 0"),
        ({"name": "backdoor", "lr": 0.5}, {"training": {"method": "spsa"}}, "training.method"),
        ({"name": "backdoor", "epochs": 2}, {"privacy": {"epsilon": 8.0, "unit": "sample"}}, "privacy.unit"),
    ],
    ids=["gossip", "no range", "spsa", "dp-sgd"],
)
def test_what_attackers_cannot_do_is_refused(attack, tables, named, tiny):
    with pytest.raises(SettingError, match=f"byzantine.attack 'backdoor'.*{named}"):
        Federation(tiny(byzantine={"attack": attack, "clients": 2}, **tables))


@pytest.mark.ci
def test_a_gpu_optimises_the_same_trigger(on_both):
    on_both(byzantine={"attack": OPTIMIZED | {"name": "dba", "trigger_steps": 4, "lr": 0.05}, "clients": 3})
