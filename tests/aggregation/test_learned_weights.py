"""The rule `learned_weights`, and the loss gradients that a run gives it."""

import copy
import re

import pytest
import torch
from call_counts import count_calls
from messages import missing
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import fedgen
from fedgen.aggregation.learned_weights import CLIENTS, RECORDS, LearnedWeights, capped_softmax
from fedgen.aggregation.median import Median
from fedgen.attacks.alie import ALittleIsEnough
from fedgen.contracts import AttackContext, Context
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.robustness_notes import learned_weights_note
from fedgen.parameters import Layout
from fedgen.rows import LocalRows
from fedgen.server.store.logs import read_lines
from fedgen.settings.conflicts import combination_notes

RULE = {"rule": "learned_weights"}


def plain_weights(logits, cap):
    """Find the factor with which the capped exponentials sum to 1, by bisection."""
    low, high = -100.0, 100.0
    for _ in range(100):
        middle = (low + high) / 2
        weights = (logits + middle).exp().clamp(max=cap / len(logits))
        low, high = (middle, high) if weights.sum() < 1 else (low, middle)
    return weights


def plain_rule(updates, logits, gradient_at, steps=3, cap=1.5, retention=0.8):
    """Return the aggregate and the new logits."""
    updates = updates.double()
    norms = updates.norm(dim=1, keepdim=True)
    updates = updates * (norms.quantile(0.5) / norms).clamp(max=1)
    logits = retention * logits.double()
    for _ in range(steps):
        harm = updates @ gradient_at(plain_weights(logits, cap) @ updates).double()
        harm = harm - harm.quantile(0.5)
        logits = logits - (harm / harm.abs().quantile(0.5)).clamp(-1, 3) / steps
    return plain_weights(logits, cap) @ updates, logits - logits.quantile(0.5)


def random_rows(n, seed=0):
    rows = torch.randn(n, 150, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return rows * torch.linspace(0.5, 3, n)[:, None]


def cubic_gradient(update):
    return (update - 1) ** 3


def context_of(clients, memory=None, gradient=cubic_gradient):
    layout = Layout({"row": (150,)})
    return Context(torch.zeros(150), layout, torch.tensor(clients), 1, memory or {}, loss_gradient=gradient)


def apply(rule, rows, context):
    return rule.aggregate(LocalRows(rows, 64), torch.ones(len(rows)).double(), context)


@pytest.mark.parametrize("options", [{}, {"steps": 1, "cap": 1.1, "retention": 0.3}, {"cap": 20.0}])
def test_it_equals_the_plain_rule_and_keeps_the_logits_of_absent_clients(options):
    logits, memory = torch.zeros(9).double(), {}
    for round, clients in enumerate([[4, 0, 1, 2, 3], [8, 7, 1, 5], [0, 2, 8, 3, 6, 7, 4]]):
        rows = random_rows(len(clients), round)
        result = apply(LearnedWeights(**options), rows, context_of(clients, memory))
        expected, logits[clients] = plain_rule(rows, logits[clients], cubic_gradient, **options)
        torch.testing.assert_close(result.aggregate, expected)
        memory = result.memory
        torch.testing.assert_close(memory[RECORDS][:, 0], logits[memory[CLIENTS]])
    assert memory[CLIENTS].tolist() == [*range(9)]


def test_the_cap_holds_for_extreme_logits():
    weights = capped_softmax(torch.tensor([2000.0, 0.0, -2000.0, -2000.0]).double().numpy(), cap=1.5)
    assert weights.tolist() == [0.375, 0.375, 0.125, 0.125]


@pytest.mark.parametrize("value", [0.0, torch.nan, torch.inf])
def test_a_gradient_that_says_nothing_leaves_the_weights_equal(value):
    result = apply(LearnedWeights(), random_rows(4), context_of([0, 1, 2, 3], gradient=lambda update: update * value))
    assert result.diagnostics.by_row["weight"].tolist() == [0.25] * 4


def test_a_search_reuses_the_first_gradients_and_changes_no_memory():
    rule, rows, calls = LearnedWeights(), random_rows(7), []
    memory = apply(rule, rows, context_of([*range(7)])).memory
    before = copy.deepcopy(memory)
    context = context_of([*range(7)], memory, lambda update: calls.append(update) or cubic_gradient(update))
    attack_context = AttackContext(torch.arange(7) < 2, torch.ones(7).double(), context, rule)
    ALittleIsEnough(optimize=True).corrupt(LocalRows(rows), attack_context)
    assert len(calls) == rule.steps
    torch.testing.assert_close(memory, before, rtol=0, atol=0)


def network(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 6), *layers, nn.Tanh(), nn.Linear(6, 3))


def samples(count, seed):
    x = torch.randn(count, 5, generator=torch.Generator().manual_seed(seed))
    return x, x[:, :3].argmax(1)


CLIENT_DATA, ROOT_DATA = [samples(8, seed) for seed in range(4)], samples(10, 9)


def experiment_of(model, rounds):
    return fedgen.Experiment(
        data={
            "train": [TensorDataset(*each) for each in CLIENT_DATA],
            "validation": TensorDataset(*ROOT_DATA),
            "test": TensorDataset(*samples(20, 10)),
        },
        model=model,
        training={"steps": 1, "batch_size": 10, "optimizer": {"name": "sgd", "lr": 0.5}},
        federation={"rounds": rounds, "cohort": 1.0},
        aggregation={"rule": {"name": "learned_weights", "root_samples": 10}},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def gradient_of(model, weights, x, y):
    model = copy.deepcopy(model)
    vector_to_parameters(weights.float(), model.parameters())
    return parameters_to_vector(torch.autograd.grad(cross_entropy(model(x), y), [*model.parameters()]))


@pytest.mark.parametrize("layers", [(), (nn.BatchNorm1d(6),)], ids=["plain", "BatchNorm"])
def test_a_run_equals_a_plain_loop(layers, run_in):
    model = network(*layers)
    weights, logits = parameters_to_vector(model.parameters()).detach(), torch.zeros(4)
    for _ in range(3):
        updates = torch.stack([-0.5 * gradient_of(model, weights, *each) for each in CLIENT_DATA])
        step, logits = plain_rule(
            updates, logits, lambda update, at=weights: gradient_of(model, at + update, *ROOT_DATA)
        )
        weights = weights + step
    trained = run_in(experiment_of(model, rounds=3)).model()
    torch.testing.assert_close(parameters_to_vector(trained.parameters()), weights.float(), atol=1e-5, rtol=1e-4)


@pytest.mark.ci
def test_its_passes_change_no_statistics_and_no_dropout_masks_of_the_clients(run_in):
    experiment = experiment_of(network(nn.Dropout(0.3), nn.BatchNorm1d(6)), rounds=1)
    learned = run_in(experiment, "learned")
    median = run_in(experiment.replace(aggregation={"rule": "median"}), "median")
    torch.testing.assert_close([*learned.model().buffers()], [*median.model().buffers()], rtol=0, atol=0)
    assert run_in(experiment, "again").sha256 == learned.sha256 != median.sha256


@pytest.mark.parametrize(
    ("tables", "wrappers", "f"),
    [
        ({"federation": {"cohort": 1.0}}, ["history"], 2),
        ({"federation": {"cohort": 1.0}, "byzantine": {"clients": 4, "attack": "alie"}}, ["history"], 2),
        ({"federation": {"cohort": 1.0}, "aggregation": {**RULE, "wrappers": ["history"], "f": 0}}, ["history"], 0),
        ({"federation": {"cohort": 6}}, [], 1),
    ],
)
def test_it_has_the_history_and_the_f_of_auto_but_no_momentum(tables, wrappers, f, tiny):
    federation = Federation(tiny(**{"aggregation": RULE, **tables}))
    resolved = federation.experiment
    assert [wrapper.name for wrapper in resolved.aggregation.wrappers] == wrappers
    assert (resolved.aggregation.f, resolved.training.wrappers, len(federation.root_indices)) == (f, (), 30)
    assert Federation(resolved).experiment == resolved


@pytest.mark.ci
def test_the_log_and_the_report_show_that_attackers_get_less_weight(tiny, run_in):
    byzantine = {"clients": [0, 1], "attack": "gradient_ascent"}
    tables = {"federation": {"cohort": 1.0, "rounds": 3}, "tracking": {"report": True}}
    result = run_in(tiny(aggregation=RULE, byzantine=byzantine, **tables))
    event = [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "aggregated"][-1]
    weights = dict(zip(event["clients"], event["coefficients"], strict=True))
    assert max(weights[0], weights[1]) < 0.25 / len(weights)
    table = result.report.read_text().partition("lowest learned weights")[2].partition("</table>")[0]
    clients = re.findall(r"<tr>\s*<t[dh][^>]*>(\d+)<", table)
    assert (sorted(clients[:2]), len(clients)) == (["0", "1"], 12)


def fit(model, data):
    pass


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"federation": {"mode": "gossip"}}, "gossip has no server"),
        ({"privacy": {"sums": "secure"}}, "hides individual updates"),
        ({"privacy": {"epsilon": 5.0, "unit": "participant"}}, "sensitivity of the mean"),
        ({"training": {"method": {"name": "spsa", "shared": True}, "steps": None}}, "single training loss"),
        ({"training": {"method": "servergen"}, "model": {"name": "gan"}}, "single training loss"),
        ({"training": {"fit": fit}}, "single training loss"),
        ({"training": {"method": "scaffold"}}, "scaffold"),
        ({"training": {"wrappers": ["ggeur"]}}, "ggeur"),
        ({"federation": {"server_optimizer": "adam"}}, "server_optimizer"),
        ({"federation": {"buffer": 3}}, "buffer"),
    ],
)
def test_it_is_refused_where_it_cannot_work(tables, words, tiny, run_in):
    with pytest.raises(SettingError) as caught:
        run_in(tiny(aggregation=RULE, **tables))
    assert not missing(str(caught.value), "learned_weights", words)


def test_it_is_refused_with_buckets(tiny):
    with pytest.raises(SettingError, match=r"learned_weights.*bucketing"):
        Federation(tiny(aggregation={**RULE, "wrappers": ["bucketing"]}, federation={"cohort": 1.0}))


@pytest.mark.parametrize(
    ("rule", "warns"),
    [("foolsgold", True), ("fldetector", True), ({"name": "foolsgold", "history": False}, False), ("median", False)],
)
def test_other_rules_that_remember_clients_warn_of_buckets(rule, warns, tiny):
    federation = Federation(tiny(aggregation={"rule": rule, "wrappers": ["bucketing"]}, federation={"cohort": 1.0}))
    assert any("buckets" in note for note in combination_notes(federation.experiment, federation)) == warns


class WithoutSamples(Median):
    uses_loss_gradient = True


def test_a_custom_rule_needs_samples_for_its_gradient(tiny):
    with pytest.raises(SettingError, match="root_samples"):
        Federation(tiny(aggregation={"rule": WithoutSamples}))


@pytest.mark.parametrize(("clients", "cohort", "is_open"), [(12, 1.0, False), (12, 6, True), (4, 1.0, True)])
def test_its_note_names_alie_unless_history_can_exclude_a_client(clients, cohort, is_open, tiny):
    federation = Federation(tiny(aggregation=RULE, data={"clients": clients}, federation={"cohort": cohort}))
    assert ("ALIE" in learned_weights_note(federation)) == is_open


def test_it_is_refused_without_an_honest_majority(tiny, run_in):
    with pytest.raises(SettingError, match=r"aggregation\.f = 6"):
        run_in(tiny(aggregation={**RULE, "f": 6}, federation={"cohort": 1.0}))


def test_it_is_refused_outside_a_run():
    with pytest.raises(SettingError, match=r"learned_weights.*gradient of the loss"):
        fedgen.aggregate(random_rows(5), "learned_weights", f=1, wrappers=["nnm"])


def test_a_round_makes_no_more_calls_when_the_rule_knows_more_clients():
    calls = []
    for known in (20, 20, 5000):
        memory = {CLIENTS: 2 * torch.arange(known), RECORDS: torch.ones(known, 3).double()}
        result, count = count_calls(apply, LearnedWeights(), random_rows(5, 0), context_of([7, 4, 4, 7, 1], memory))
        calls.append(count)
        rounds = dict(zip(result.memory[CLIENTS].tolist(), result.memory[RECORDS][:, 1].tolist(), strict=True))
        assert list(rounds)[:6] == [0, 1, 2, 4, 6, 7]
        assert [rounds[client] for client in (0, 1, 4, 7)] == [1, 1, 3, 2]
        assert (memory[RECORDS] == 1).all()
    assert calls[2] <= calls[1]
