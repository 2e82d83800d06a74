"""Attacks and rules from plain functions and callable objects, those of ByzFL included."""

import json
import re
import runpy
import sys
from dataclasses import fields

import numpy as np
import pytest
import torch
from paths import ROOT
from safetensors.torch import load_file, save_file
from torch import nn

import fedgen
from fedgen import FedgenError, SettingError, registry
from fedgen.aggregation.mean import Mean
from fedgen.attacks.custom_attack import FunctionAttack
from fedgen.contracts import AttackContext, Context
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.parameters import Layout
from fedgen.rows import LocalRows
from fedgen.server.study.stress_test.cases import plan_cases

MINE = """
import numpy as np
import torch

from fedgen.attacks.base import BaseAttack, Distort, Replace


def flip(honest, own):
    return -own


def remembering(honest, memory, round):
    memory["total"] = memory.get("total", 0) + honest.mean(0)
    memory["rounds"] = [*memory.get("rounds", []), round]
    return -memory["total"] / len(memory["rounds"]) + 0.01 * torch.from_numpy(np.random.randn(honest.shape[1]))


class Scaled:
    def __init__(self, factor=1.0):
        self.factor = factor

    def __call__(self, honest):
        return -self.factor * honest.mean(0)


class Smoothed:
    def __init__(self, f=0):
        self.f, self.last = f, None

    def __call__(self, updates):
        mean = updates.sort(0).values[self.f : len(updates) - self.f].mean(0)
        self.last = mean if self.last is None else (self.last + mean) / 2
        return self.last


class Forgetful(BaseAttack):
    def corrupt(self, updates, attack_context):
        sent = updates.map(Replace.of(attack_context, lambda chunk, _: -chunk[~attack_context.byzantine].mean(0)))
        return sent, attack_context.weights, {}


class Declared(Forgetful):
    omniscient = True


class Late(Forgetful):
    def corrupt(self, updates, attack_context):
        if attack_context.context.round < 2:
            return updates, attack_context.weights, {}
        return super().corrupt(updates, attack_context)


def broken(honest):
    return 1 / 0


class Broken(BaseAttack):
    def corrupt(self, updates, attack_context):
        return updates.map(Distort.of(attack_context, lambda chunk, _: 1 / 0)), attack_context.weights, {}


def brittle(updates):
    assert updates.norm(dim=1).max() < 1000
    return updates.mean(0)


class Blind(BaseAttack):
    def corrupt(self, updates, attack_context):
        sent = updates.map(Distort.of(attack_context, lambda chunk, _: chunk * torch.rand(chunk.shape)))
        return sent, attack_context.weights, {}
"""

ROWS = torch.randn(9, 12, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def attacked(tiny, user_module):
    user_module("mine", MINE)

    def experiment(attack, rounds=4, mode="star", **tables):
        federation = {"rounds": rounds, "mode": mode, "cohort": 1.0 if mode == "star" else None}
        federation = {key: value for key, value in federation.items() if value is not None}
        base = tiny(byzantine={"attack": attack, "clients": 2}).model_dump()
        return fedgen.Experiment(**(base | {"federation": federation} | tables))

    return experiment


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_a_function_gives_the_result_of_the_built_in_attack(attacked, run_in, mode):
    own, ours = (run_in(attacked(name, mode=mode), name[:4]) for name in ("mine:flip", "sign_flip"))
    assert own.metrics["loss"] == pytest.approx(ours.metrics["loss"], rel=1e-5)


def test_a_function_gets_the_parameters_and_leaves_the_statistics():
    layout = Layout({"weight": (2, 3), "running_mean": (2,)}, statistics=frozenset({"running_mean"})).extended(c=(4,))
    seen = {}

    def attack(honest, *, own, round, shapes):
        seen.update(honest=honest.clone(), own=own.clone(), round=round, shapes=shapes)
        honest.zero_()
        return np.arange(20.0).reshape(2, 10)

    byzantine, parameters = torch.arange(9) % 5 == 1, [*range(6), *range(8, 12)]
    attack_context = AttackContext(byzantine, torch.ones(9), Context.of_rows(ROWS, 2, layout, round=7), Mean())
    rows, _, memory = FunctionAttack(attack).corrupt(LocalRows(ROWS.clone(), 4), attack_context)
    expected = ROWS.clone()
    expected[torch.tensor([[1], [6]]), parameters] = torch.arange(20.0).view(2, 10)
    assert torch.equal(rows.collect(), expected)
    assert torch.equal(seen.pop("honest"), ROWS[~byzantine][:, parameters])
    assert torch.equal(seen.pop("own"), ROWS[byzantine][:, parameters])
    assert (seen, memory) == ({"round": 7, "shapes": {"weight": (2, 3), "c": (4,)}}, {})


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [{}, {"mode": "gossip", "byzantine": {"attack": "mine:remembering", "clients": 2, "per_neighbour": True}}],
    ids=["star", "inboxes"],
)
def test_memory_attributes_and_random_numbers_survive_a_resume(attacked, run_in, tables):
    tables = {"aggregation": {"rule": "mine:Smoothed", "f": 1}, **tables}
    whole = run_in(attacked("mine:remembering", **tables), "whole")
    half = run_in(attacked("mine:remembering", rounds=2, **tables), "half")
    assert fedgen.resume(half.folder, rounds=4).sha256 == whole.sha256 != half.sha256


def test_an_object_gets_f_and_keeps_its_attributes_in_the_memory(user_module):
    user_module("mine", MINE)
    first = fedgen.aggregate(ROWS, "mine:Smoothed", f=2)
    trimmed = fedgen.aggregate(ROWS, "trimmed_mean", f=2).aggregate
    torch.testing.assert_close(first.aggregate, trimmed)
    torch.testing.assert_close(
        fedgen.aggregate(3 * ROWS, "mine:Smoothed", f=2, memory=first.memory).aggregate, 2 * trimmed
    )
    torch.testing.assert_close(fedgen.aggregate(ROWS, {"name": "mine:Smoothed", "f": 0}, f=2).aggregate, ROWS.mean(0))


@pytest.mark.parametrize(
    "rule",
    [
        lambda *arguments: arguments[0][arguments[1]],
        lambda updates, n_byzantine=0: updates[n_byzantine],
        lambda updates, f, /: updates[f],
        lambda updates, shapes, f: updates[f].view(shapes["row"]),
        lambda updates: updates[2],
        lambda updates, radius=0.5: updates[int(4 * radius)],
        lambda updates, radius=0.5, f=0: updates[int(2 * radius * f)],
    ],
    ids=["any", "another name", "positional", "keyword", "without", "not a count", "after a default"],
)
def test_a_rule_receives_f_by_position_or_by_name(rule):
    assert torch.equal(fedgen.aggregate(ROWS, rule, f=2).aggregate, ROWS[2])


def test_an_attack_may_return_a_list_with_a_vector_per_attacker():
    assert torch.equal(FunctionAttack(lambda honest: [honest[0], honest[1]])(ROWS, byzantine=[0, 1])[:2], ROWS[2:4])


class Noisy:
    def __init__(self):
        self.generator = np.random.default_rng(0)

    def __call__(self, honest):
        return self.generator.normal(size=honest.shape[1])


@pytest.mark.parametrize(
    ("attack", "message"),
    [
        (lambda honest: honest, r"must return \[12\] numbers, or \[2, 12\].*returned \[7, 12\]"),
        (lambda honest: None, "'<lambda>' must return a tensor.*returned a NoneType"),
        (lambda honest: honest.median(0), "must return a tensor.*returned a median"),
        (lambda own: -own, r"attack\(honest\).*first argument is named 'own'"),
        (lambda honest, victim: honest, "may take own, round, shapes, memory.*'victim'"),
        (Noisy(), "cannot keep its state.*'generator'"),
    ],
    ids=["shape", "no result", "values and indices", "first argument", "argument", "state"],
)
def test_a_wrong_function_is_named_with_its_fault(attack, message):
    with pytest.raises(FedgenError, match=message):
        FunctionAttack(attack)(ROWS, byzantine=[0, 1])


@pytest.mark.parametrize(
    ("name", "is_noted"), [("Forgetful", True), ("Late", True), ("Declared", False), ("Blind", False)]
)
def test_a_class_that_reads_honest_updates_without_saying_so_gets_a_note(attacked, name, is_noted):
    assert any("omniscient = True" in note for note in notes(Federation(attacked(f"mine:{name}")))) == is_noted


@pytest.mark.release
def test_stress_refuses_such_a_class_unless_it_sees_whole_inboxes(attacked):
    with pytest.raises(SettingError, match=r"mine:Forgetful.*omniscient = True"):
        plan_cases(attacked("none"), [], ["mine:Forgetful"], False)
    assert ("", "mine:Declared") in plan_cases(attacked("none"), [], ["mine:Declared"], False).settings
    assert ("", "mine:Forgetful") in plan_cases(attacked("none", mode="gossip"), [], ["mine:Forgetful"], False).settings


@pytest.mark.release
def test_an_error_in_the_attack_is_no_verdict_but_one_in_the_rule_is(attacked, tmp_path):
    attacks = ["mine:broken", "mine:Broken", {"label": "large", "name": "mine:Scaled", "factor": 1e4}]
    experiment = attacked("none", aggregation={"norm_limit": 1e9})
    result = fedgen.stress(experiment, rules="mine:brittle", attacks=attacks, out=tmp_path / "stress", runs_at_once=1)
    for name in attacks[:2]:
        verdict = result.verdict("mine:brittle", name)
        assert verdict.untested
        assert "ZeroDivisionError" in verdict.reason
    assert result.not_stopped("mine:brittle") == ["large"]
    assert "AssertionError" in result.verdict("mine:brittle", "large").reason


@pytest.mark.ci
def test_stress_runs_custom_attacks_beside_those_of_the_suite(attacked, tmp_path):
    experiment = attacked("none", byzantine={})
    from mine import flip

    attacks = ["sign_flip", flip, {"name": "mine:Scaled", "factor": 50}]
    result = fedgen.stress(experiment, rules="median", attacks=attacks, out=tmp_path / "stress", runs_at_once=1)
    assert set(result.attacks) == {"sign_flip", "mine:flip", "mine:Scaled(factor=50)"}
    scores = result.scores["median"]
    assert scores["mine:flip"].value == pytest.approx(scores["sign_flip"].value)
    assert result.undefended["mine:Scaled(factor=50)"].value < result.undefended["mine:flip"].value


@pytest.mark.release
def test_the_whole_suite_can_be_named_beside_a_custom_attack(attacked):
    def attacks(*given):
        return {attack for _, attack in plan_cases(attacked("none", byzantine={}), [], given, True).settings}

    assert attacks("suite", "mine:flip") == attacks() | {"mine:flip"}
    with pytest.raises(SettingError, match="has no 'absent'"):
        attacks("mine:absent")


@pytest.fixture
def byzfl(monkeypatch):
    """Import ByzFL with the stub of torchvision, which other tests must not find afterwards."""
    monkeypatch.syspath_prepend(ROOT / "benchmarks" / "peers" / "stubs")
    yield pytest.importorskip("byzfl")
    for name in [name for name in sys.modules.copy() if name.partition(".")[0] in ("byzfl", "torchvision")]:
        del sys.modules[name]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("theirs", "parameters", "ours", "our_parameters"),
    [
        ("InnerProductManipulation", {"tau": 3}, "ipm", {"epsilon": 3.0}),
        ("ALittleIsEnough", {"tau": 1.5}, "alie", {"z": 1.5 * (7 / 6) ** 0.5}),  # theirs divides the variance by h - 1
        ("Mimic", {"epsilon": 4}, "mimic", {"client": 4}),
    ],
)
def test_byzfl_attacks_equal_the_built_in_ones(byzfl, theirs, parameters, ours, our_parameters):
    sent = registry.build("attack", f"byzfl:{theirs}", parameters)(ROWS, byzantine=[7, 8])
    torch.testing.assert_close(sent, registry.build("attack", ours, our_parameters)(ROWS, byzantine=[7, 8]))
    assert not torch.equal(sent, ROWS)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ("byzfl:TrMean", "trimmed_mean"),
        ("byzfl:Median", "median"),
        (
            {"name": "byzfl:CenteredClipping", "tau": 0.05},
            {"name": "centred_clipping", "radius": 0.01, "centre": "last"},
        ),
    ],
)
def test_byzfl_aggregators_equal_the_built_in_rules_over_several_rounds(byzfl, attacked, run_in, theirs, ours):
    tables = (
        {
            "aggregation": {"rule": rule, "f": 1, "weights": "equal"},
            "federation": {"rounds": 3, "cohort": 5},
            "training": {"steps": 2, "optimizer": {"lr": 0.1}},
        }
        for rule in (theirs, ours)
    )
    first, second = (run_in(attacked("byzfl:SignFlipping", **each), str(at)) for at, each in enumerate(tables))
    assert first.metrics["loss"] == pytest.approx(second.metrics["loss"], rel=1e-5)


class Milestone:
    def factor(self, round):
        return 1.0 if round < 4 else 0.25


@pytest.mark.release
@pytest.mark.parametrize(
    ("rule", "attack"),
    [
        ({"name": "TrMean", "f": 2}, {"name": "ALittleIsEnough", "tau": 1.5}),
        ({"name": "CenteredClipping", "tau": 0.1}, {"name": "InnerProductManipulation", "tau": 5.0}),
        ({"name": "GeometricMedian", "nu": 0.3}, {"name": "ALittleIsEnough", "tau": 3.0}),
    ],
    ids=["trimmed mean", "clipping", "geometric median"],
)
def test_a_run_equals_the_training_loop_of_byzfl(byzfl, monkeypatch, tmp_path, run_in, rule, attack):
    def network():
        return nn.Sequential(nn.Flatten(), nn.Linear(12, 8), nn.ReLU(), nn.Linear(8, 3))

    def info(table):
        return {"name": table["name"], "parameters": {key: value for key, value in table.items() if key != "name"}}

    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(70, 12, generator=generator), torch.arange(70) % 3
    monkeypatch.setattr(byzfl.fed_framework.models, "network", network, raising=False)
    common = {"model_name": "network", "device": "cpu", "optimizer_name": "SGD", "learning_rate": 0.2}
    common |= {"weight_decay": 0.0, "milestones": [4], "learning_rate_decay": 0.25}
    loaders = [
        torch.utils.data.DataLoader([*zip(x[part], y[part], strict=True)], 10) for part in torch.arange(50).view(5, 10)
    ]
    of_clients = {"loss_name": "CrossEntropyLoss", "LabelFlipping": False, "nb_labels": 3, "momentum": 0.0}
    of_clients["store_per_client_metrics"] = False
    clients = [byzfl.Client(common | of_clients | {"training_dataloader": loader}) for loader in loaders]
    torch.manual_seed(0)
    server = byzfl.Server(common | {"aggregator_info": info(rule), "pre_agg_list": [], "test_loader": loaders[0]})
    attackers = byzfl.ByzantineClient(info(attack) | {"f": 2})

    np.savez(tmp_path / "data.npz", x_train=x, y_train=y, x_test=-x, y_test=y)
    (tmp_path / "split.json").write_text(json.dumps(torch.arange(70).view(7, 10).tolist()))
    save_file(server.model.state_dict(), tmp_path / "start.safetensors")
    experiment = fedgen.Experiment(
        data={
            "dataset": {"name": "features", "path": str(tmp_path / "data.npz")},
            "partition": {"name": "file", "path": str(tmp_path / "split.json")},
            "clients": 7,
            "validation": 0,
        },
        model={"hidden": [8], "weights": str(tmp_path / "start.safetensors")},
        training={"batch_size": 10, "optimizer": {"lr": 0.2}, "schedule": {"name": Milestone}},
        federation={"rounds": 8, "cohort": 1.0},
        aggregation={"rule": rule | {"name": f"byzfl:{rule['name']}"}, "f": 2},
        byzantine={"clients": [5, 6], "attack": attack | {"name": f"byzfl:{attack['name']}"}},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    result = run_in(experiment, "run")

    for _ in range(8):
        for client in clients:
            client.set_model_state(server.get_dict_parameters())
            client.compute_gradients()
        honest = [client.get_flat_gradients_with_momentum() for client in clients]
        server.update_model_with_gradients(honest + attackers.apply_attack(honest))
    torch.testing.assert_close(load_file(result.folder / "model.safetensors"), dict(server.model.state_dict()))


def test_the_reference_lists_every_field_that_a_class_receives():
    text = (ROOT / "docs/reference/classes.md").read_text()
    for kind in (Context, AttackContext):
        assert f"`fedgen.contracts.{kind.__name__}`" in text  # the page shows its docstring
        assert re.findall(r"^ {4,8}(\w+):", kind.__doc__.partition("Attributes:")[2], re.MULTILINE) == [
            each.name for each in fields(kind)
        ]


def test_the_example_clips_each_layer_and_remembers_the_trend():
    example = runpy.run_path(ROOT / "examples" / "own_attack.py")
    updates = [{"a": torch.tensor([a]), "b": torch.tensor([0.0, b])} for a, b in ((1.0, 90.0), (2.0, 3.0), (50.0, 3.0))]
    aggregate = fedgen.aggregate(updates, example["clip_layers"]).aggregate
    torch.testing.assert_close(aggregate, {"a": torch.tensor([5 / 3]), "b": torch.tensor([0.0, 3.0])})
    memory = {}
    assert [float(example["rewind"](torch.ones(2, 1), memory)) for _ in range(2)] == pytest.approx([-0.5, -0.95])
