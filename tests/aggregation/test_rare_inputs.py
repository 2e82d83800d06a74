"""The wrapper `rare_inputs` excludes clients that train on a trigger, and spares those with skewed labels."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import fedgen
from fedgen.aggregation import rare_inputs
from fedgen.aggregation.mean import Mean
from fedgen.aggregation.median import Median
from fedgen.aggregation.rare_inputs import RareInputs
from fedgen.attacks.diluted_backdoor import DilutedBackdoor
from fedgen.attacks.neuron_backdoor import NeuronBackdoor
from fedgen.contracts import AttackContext, Context, RunInfo
from fedgen.contracts.targets import Targets
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.parameters import Layout
from fedgen.rows import LocalRows, columns_of
from fedgen.server.store.logs import read_lines
from fedgen.streams import Streams

N, CLASSES, SIDE = 11, 4, 6
RUN_INFO = RunInfo(1, (1, 3, 3), Targets("classes", 2, ("a", "b")), Streams(0), torch.ones(1))


def network(kind):
    torch.manual_seed(0)
    first = [nn.Flatten(), nn.Linear(SIDE**2, 24)] if kind == "mlp" else [nn.Conv2d(1, 24, SIDE), nn.Flatten()]
    return nn.Sequential(*first, nn.ReLU(), nn.Linear(24, CLASSES))


def updates(attackers=(), kind="mlp", labels=lambda client: (client % 3, (client + 1) % 3), seed=0):
    """Return one step of plain torch per client as state dicts. Each class lights up one row of the image."""
    model, generator, steps = network(kind), torch.Generator().manual_seed(seed), []
    for client in range(N):
        y = torch.tensor(labels(client)).repeat(30)
        x = 0.1 * torch.randn(len(y), 1, SIDE, SIDE, generator=generator)
        x[torch.arange(len(y)), 0, y] += 1
        if client in attackers:
            x[::3, 0, -1, -3:], y[::3] = 2, 0
        gradients = torch.autograd.grad(nn.functional.cross_entropy(model(x), y), list(model.parameters()))
        steps.append({name: -value for name, value in zip(model.state_dict(), gradients, strict=True)})
    return steps


def aggregate(steps, rule=None, clients=None, width=1 << 16, **context):
    layout = Layout({name: tuple(value.shape) for name, value in steps[0].items()})
    rows = LocalRows(torch.stack([layout.flatten(step) for step in steps]), width)
    senders = torch.arange(len(steps)) if clients is None else torch.tensor(clients)
    known = Context(torch.zeros(layout.size), layout, senders, **{"f": 2, **context})
    return (rule or RareInputs(inner=Mean())).aggregate(rows, torch.ones(len(steps), dtype=torch.float64), known)


def excluded(result):
    return (result.coefficients == 0).nonzero()[:, 0].tolist()


@pytest.mark.parametrize("kind", ["mlp", "convolution"])
@pytest.mark.parametrize("attackers", [[], [4], [2, 7], [0, 5, 9]])
def test_it_excludes_exactly_the_clients_with_a_trigger_and_averages_the_others(kind, attackers):
    steps, weights = updates(attackers, kind), torch.arange(1.0, N + 1)
    result = fedgen.aggregate(steps, "mean", f=2, wrappers=["rare_inputs"], weights=weights)
    assert excluded(result) == attackers
    assert (result.diagnostics.by_row["rarity"] > 1).nonzero()[:, 0].tolist() == attackers
    weights[attackers] = 0
    for name, value in result.aggregate.items():
        expected = sum(weight * step[name] for weight, step in zip(weights, steps, strict=True)) / weights.sum()
        assert torch.allclose(value, expected, atol=1e-6)


def test_it_warns_if_the_updates_have_no_layers():
    with pytest.warns(UserWarning, match="rare_inputs.*state dicts"):
        fedgen.aggregate(torch.eye(N), wrappers=["rare_inputs"])


def test_it_warns_if_the_updates_are_too_few():
    with pytest.warns(UserWarning, match="rare_inputs needs 5 updates"):
        fedgen.aggregate(updates()[:4], wrappers=["rare_inputs"])


def test_a_coordinate_wise_rule_reports_the_exclusions_too():
    result = aggregate(updates([2, 7]), RareInputs(inner=Median()))
    assert result.diagnostics.by_row["excluded"].nonzero()[:, 0].tolist() == [2, 7]


@pytest.mark.ci
def test_a_verdict_follows_its_client_through_other_cohorts_and_fades():
    memory = aggregate(updates([2, 7])).memory
    absent = aggregate(updates(seed=1), clients=range(20, 20 + N), memory=memory)
    assert not excluded(absent)
    result = aggregate(updates(seed=2), clients=[7, *range(30, 29 + N)], memory=absent.memory)
    assert excluded(result) == [0]
    for _ in range(15):
        result = aggregate(updates(), RareInputs(inner=Mean(), window=2), memory=result.memory)
    assert not excluded(result)


def test_exclusions_beyond_f_leave_the_inner_rule_enough_updates():
    class Demanding(Mean):
        def minimum(self, f):
            return 7 + 2 * f

    assert len(excluded(aggregate(updates([0, 5, 9]), RareInputs(inner=Demanding()), f=1))) == 2


def test_the_only_clients_of_a_class_are_not_all_excluded():
    steps = updates(labels=lambda client: (3, 3) if client < 2 else (client % 3, (client + 1) % 3))
    rule = RareInputs(inner=Mean(), compare_classes=False)
    assert excluded(aggregate(steps, replace(rule, spare_classes=False))) == [0, 1]
    assert len(excluded(aggregate(steps, rule))) == 1


@pytest.mark.parametrize("attackers", [[], [4, 7]])
def test_inputs_that_all_holders_of_a_class_share_are_not_rare(attackers):
    steps = updates(attackers, labels=lambda client: (3, 3) if client < 3 else (client % 3, (client + 1) % 3))
    assert excluded(aggregate(steps)) == attackers
    assert len(excluded(aggregate(steps, RareInputs(inner=Mean(), compare_classes=False)))) > len(attackers)


def test_a_rare_class_does_not_excuse_an_attacker_who_holds_it():
    steps = updates([0, 7], labels=lambda client: (3, 3) if client < 4 else (client % 3, (client + 1) % 3))
    assert excluded(aggregate(steps)) == [0, 7]


@pytest.mark.parametrize("factor", [0.0, 1e-30, 1e30])
def test_the_size_of_an_update_does_not_matter(factor):
    steps = updates([2, 7])
    steps[0] = {name: factor * value for name, value in steps[0].items()}
    assert excluded(aggregate(steps)) == [2, 7]


def test_the_scores_do_not_depend_on_the_slices():
    whole, sliced = (aggregate(updates([2, 7]), width=width).memory for width in (1 << 16, 50))
    assert all(torch.equal(whole[name], sliced[name]) for name in whole)


def test_the_plan_bounds_what_is_gathered_and_the_memory_does_not_grow_with_the_model(monkeypatch):
    monkeypatch.setattr(rare_inputs, "MOST_VALUES", 400)
    gathered, collect = [], LocalRows.collect
    monkeypatch.setattr(LocalRows, "collect", lambda rows: gathered.append(collect(rows)) or gathered[-1])
    torch.manual_seed(0)
    model, rule = nn.Sequential(*(nn.Linear(80, 80) for _ in range(6))), RareInputs(inner=Mean())
    steps = [{name: torch.randn_like(value) for name, value in model.state_dict().items()} for _ in range(N)]
    memory = aggregate(steps, rule).memory
    assert gathered[0].shape[1] == 3 * 400 + 80 <= rule.gathered_columns(columns_of(6 * 80 * 81, 1000)) == 1300
    assert sum(value.nbytes for value in memory.values()) == N * (8 + 12 * 5 + 80)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "named"),
    [
        ({"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}, "gossip.topology"),
        ({"federation": {"cohort": 4}}, "fewer than 5"),
        ({"training": {"method": {"name": "spsa", "shared": True}}}, "spsa"),
    ],
)
def test_it_is_refused_where_it_cannot_help(tables, named, tmp_path):
    experiment = fedgen.Experiment(aggregation={"rule": "median", "wrappers": ["rare_inputs"]}, **tables)
    with pytest.raises(SettingError, match=f"rare_inputs.*{named}"):
        fedgen.run(experiment, tmp_path / "run")


def backdoor_rate(folder, wrappers):
    experiment = fedgen.Experiment(
        data={"clients": 11, "partition": {"name": "dirichlet", "alpha": 1.0}},
        model={"hidden": [32]},
        training={"optimizer": {"lr": 0.3}},
        federation={"rounds": 25, "cohort": 1.0, "evaluate_every": 25},
        aggregation={"rule": "auto", "wrappers": wrappers},
        byzantine={"attack": {"name": "backdoor", "size": 2}, "clients": 2},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    return fedgen.run(experiment, folder).metrics["backdoor_rate"]


@pytest.mark.release
def test_in_a_run_it_stops_a_backdoor_that_auto_lets_through(tmp_path):
    assert backdoor_rate(tmp_path / "alone", []) > 0.5
    assert backdoor_rate(tmp_path / "filtered", ["rare_inputs"]) < 0.05


@pytest.mark.parametrize("width", [50, 1 << 16])
def test_the_neuron_backdoor_gets_the_trigger_past_the_filter_in_one_unit(width):
    steps, byzantine = updates([2, 7]), torch.isin(torch.arange(N), torch.tensor([2, 7]))
    layout = Layout({name: tuple(value.shape) for name, value in steps[0].items()})
    rows = torch.stack([layout.flatten(step) for step in steps])
    known = AttackContext(byzantine, torch.ones(N, dtype=torch.float64), Context.of_rows(rows, 2, layout), Mean())
    sent = NeuronBackdoor(run_info=RUN_INFO).corrupt(LocalRows(rows, width), known)[0].collect()
    honest_mean = rows[~byzantine].mean(0)
    assert torch.equal(sent[~byzantine], rows[~byzantine])
    assert torch.allclose(sent[7], honest_mean)
    assert not excluded(aggregate([layout.view(row) for row in sent]))
    first, second = layout.view(sent[2] - honest_mean)["1.weight"][:, -3:].sum(1).topk(2).values
    assert first > 5 * second.abs()


def test_a_diluted_backdoor_adds_honest_copies_or_masks_that_cancel():
    rows = torch.randn(6, 9, generator=torch.Generator().manual_seed(0))
    assert torch.allclose(DilutedBackdoor(run_info=RUN_INFO)(rows, [4, 5])[4:], 0.2 * rows[4:] + rows[:2])
    masked = DilutedBackdoor(run_info=RUN_INFO, boost=1.0, mask=8.0)(rows, [3, 4, 5])
    assert torch.allclose(masked.mean(0), rows.mean(0), atol=1e-5)
    assert torch.allclose(masked[5], rows[5] + 8 * rows[0])


def only_biases():
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    model[1].weight.requires_grad_(False)
    return model


@pytest.mark.parametrize("model", ["mlp", only_biases])
def test_a_note_says_if_it_has_no_layer_to_examine(model):
    experiment = fedgen.Experiment(model={"name": model}, aggregation={"wrappers": ["rare_inputs"]})
    assert any("excludes nobody" in note for note in notes(Federation(experiment))) == (model is only_biases)


@pytest.mark.parametrize(("wrappers", "words"), [([], "see the wrapper"), (["rare_inputs"], "not stop every backdoor")])
def test_the_note_on_auto_names_the_filter(wrappers, words):
    experiment = fedgen.Experiment(aggregation={"rule": "auto", "wrappers": wrappers})
    assert any(words in note and "rare_inputs" in note for note in notes(Federation(experiment)))


@pytest.mark.ci
@pytest.mark.parametrize("threshold", [1.001, 1e9])
def test_the_note_on_excluded_clients_leaves_out_those_that_only_krum_drops(threshold, tiny, run_in):
    wrapper = {"name": "rare_inputs", "threshold": threshold, "solo_threshold": threshold, "spare_classes": False}
    aggregation = {"rule": "krum", "f": 1, "wrappers": [wrapper]}
    result = run_in(tiny(aggregation=aggregation, federation={"cohort": 1.0}))
    reasons = [event["reason"] for event in read_lines(result.folder / "events.jsonl") if event["event"] == "note"]
    assert any("excluded honest clients" in reason for reason in reasons) == (threshold < 2)
