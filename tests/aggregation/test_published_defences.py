"""FLAME, AlignIns, SignGuard and FLDetector on sliced rows with a global model, and the scores of exclusions."""

import re
import warnings
from dataclasses import replace

import numpy as np
import plain_defences as plain
import pytest
import torch

import fedgen
from fedgen.aggregation.alignins import AlignIns, sign_agreement
from fedgen.aggregation.flame import Flame
from fedgen.aggregation.fldetector import FLDetector, hessian_product
from fedgen.aggregation.foolsgold import FoolsGold
from fedgen.aggregation.signguard import SignGuard
from fedgen.contracts import Context
from fedgen.rows import LocalRows


def aggregated(rule, rows, model, **context):
    rows = torch.from_numpy(rows)
    context = replace(Context.of_rows(rows, 2), reference=torch.from_numpy(model), **context)
    return rule.aggregate(LocalRows(rows, 64), torch.ones(len(rows), dtype=torch.float64), context)


CASES = {
    "flame": (Flame(), lambda rows, model: plain.flame(rows, 2, model)),
    "flame on updates": (Flame(compare="updates", noise=0.0), lambda rows, model: plain.flame(rows, 2, noise=0)),
    "alignins": (AlignIns(), lambda rows, model: plain.alignins(rows, 2, model)),
    "signguard": (SignGuard(), lambda rows, model: plain.signguard(rows, 2)),
}


@pytest.mark.ci
@pytest.mark.parametrize("case", CASES)
def test_a_defence_equals_its_plain_implementation(case):
    rule, reference = CASES[case]
    for seed in range(12):
        random = np.random.default_rng(seed)
        n, d = random.integers(6, 16), random.integers(300, 900)
        rows = (random.normal(size=(n, d)) + random.normal(size=d)) * random.uniform(0.3, 2, (n, 1))
        rows[:2] += random.normal(1, 1, d)
        model = 3 * random.normal(size=d)
        result = aggregated(rule, rows, model)
        np.testing.assert_allclose(result.aggregate, reference(rows, model), atol=1e-9)
        assert result.diagnostics.by_row["excluded"].any()


def test_magnitudes_that_tie_for_the_last_place_count_in_proportion():
    rows = torch.tensor([[5.0, 1, -1, 0], [5, 1, 1, 0], [-5, 1, 1, 0]])
    assert sign_agreement(LocalRows(rows, 2), 3, 2).tolist() == [0.75, 1.0, 0.5]


def test_the_compact_hessian_is_that_of_bfgs():
    random = np.random.default_rng(0)
    steps, vector = random.normal(size=(4, 12)), random.normal(size=12)
    changes = steps * random.uniform(1, 3, 12)
    product = hessian_product(*map(torch.from_numpy, (steps, -changes, vector)))
    np.testing.assert_allclose(product, -plain.bfgs(steps, changes) @ vector, atol=1e-9)


def quadratic(seed, attackers):
    """Models and updates of 12 clients with quadratic losses; the attackers add noise from round 9 on."""
    random = np.random.default_rng(seed)
    curvature, optima = random.uniform(0.05, 0.3, 150), random.normal(size=(12, 150))
    models = np.cumsum(0.3 * random.normal(size=(16, 150)), axis=0)
    rounds = curvature * (optima - models[:, None]) + 0.01 * random.normal(size=(16, 12, 150))
    rounds[9:, :attackers] += random.normal(size=(7, attackers, 150))
    return models, rounds


@pytest.mark.parametrize(("seed", "attackers"), [(0, 3), (1, 3), (2, 0), (3, 1)])
def test_fldetector_equals_its_plain_implementation(seed, attackers):
    models, rounds = quadratic(seed, attackers)
    rule, memory = FLDetector(window=3, start=7), {}
    for t, (aggregate, removed) in enumerate(plain.fldetector(models, rounds, 3, 7)):
        order = np.random.default_rng(t).permutation(12)
        result = aggregated(rule, rounds[t][order], models[t], round=t, memory=memory, clients=torch.tensor(order))
        memory = result.memory
        np.testing.assert_allclose(result.aggregate, aggregate, atol=1e-9)
        assert result.diagnostics.by_row["excluded"].tolist() == removed[order].tolist()
    assert not attackers or memory["removed"].tolist() == list(range(attackers))


def test_fldetector_works_on_some_columns_and_with_changing_cohorts():
    models, rounds = quadratic(0, 3)
    rule, memory = FLDetector(window=3, start=9, columns=50, base="mean"), {}
    for t in range(16):
        cohort = np.delete(np.arange(12), 3 + t % 9)
        result = aggregated(rule, rounds[t][cohort], models[t], round=t, memory=memory, clients=torch.tensor(cohort))
        memory = result.memory
    assert torch.equal(memory["updates"], torch.from_numpy(rounds[-1][cohort][:, ::3]))
    assert memory["removed"].tolist() == [0, 1, 2]


@pytest.mark.ci
def test_fldetector_finds_the_attackers_once_it_has_a_history(tiny, run_in):
    tables = {
        "aggregation": {"rule": {"name": "fldetector", "start": 3, "window": 2}, "f": 2},
        "byzantine": {"attack": "gaussian", "clients": 2},
    }
    whole = run_in(tiny(**tables, federation={"cohort": 12, "rounds": 6}), "whole")
    assert [record.aggregation["exclusion_recall"] for record in whole.records] == [0, 0, 0, 0, 1, 1]


@pytest.mark.ci
@pytest.mark.parametrize(("rule", "excluded"), [("multi_krum", 4), ("bulyan", 4), ("flame", 5), ("cge", 2)])
def test_exclusions_are_scored_against_the_true_attackers(rule, excluded, tiny, run_in):
    result = run_in(
        tiny(
            federation={"cohort": 12},
            aggregation={"rule": rule, "f": 2},
            byzantine={"attack": {"name": "gaussian", "scale": 10.0}, "clients": 2},
            tracking={"report": rule == "multi_krum"},
        )
    )
    scores = result.records[0].aggregation
    assert (scores["excluded"], scores["exclusion_recall"]) == (excluded, 1)
    assert scores["exclusion_precision"] == pytest.approx(2 / excluded)
    if rule == "multi_krum":
        assert "precision is 50.0 % and its recall 100.0 %" in (result.folder / "report.html").read_text()


@pytest.mark.release
def test_exclusions_are_scored_in_gossip_but_not_for_coordinate_wise_rules(tiny, run_in):
    tables = {
        "federation": {"mode": "gossip"},
        "gossip": {"topology": "complete"},
        "byzantine": {"attack": {"name": "gaussian", "scale": 10.0}, "clients": 2},
    }
    krum, median = (run_in(tiny(**tables, aggregation={"rule": r, "f": 2}), r) for r in ("multi_krum", "median"))
    assert krum.records[-1].aggregation["exclusion_recall"] == 1
    assert "exclusion_recall" not in median.records[-1].aggregation


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_false_exclusions_are_measured_without_attackers(mode, tiny, run_in):
    tables = {"gossip": {"topology": "complete"}} if mode == "gossip" else {"tracking": {"report": True}}
    federation = {"mode": mode} if mode == "gossip" else {"cohort": 12}
    result = run_in(tiny(federation=federation, aggregation={"rule": "cge", "f": 3}, **tables))
    scores = result.records[0].aggregation
    assert scores["excluded"] == 3
    assert scores["false_exclusion_rate"] == pytest.approx(3 / 12 if mode == "star" else 3 / 11)
    assert not scores.keys() & {"exclusion_precision", "exclusion_recall"}
    assert mode == "gossip" or "25.0 % of the honest updates" in (result.folder / "report.html").read_text()


@pytest.mark.parametrize("name", ["flame", "alignins"])
def test_aggregate_takes_the_global_model_in_the_form_of_an_update(name):
    random = np.random.default_rng(0)
    model = random.normal(size=400)
    rows = 0.01 * random.normal(size=(11, 400))
    rows[:2] += 0.006 * model

    def as_state(row):
        return {"weight": row[:380].reshape(20, 19), "bias": row[380:]}

    rule, reference = CASES[name]
    with warnings.catch_warnings(action="error"):
        of_rows = fedgen.aggregate(rows, rule, f=2, model=model).aggregate
        of_states = fedgen.aggregate(
            [*map(as_state, rows)], name, f=2, model=dict(reversed(as_state(model).items()))
        ).aggregate
    np.testing.assert_allclose(of_rows, reference(rows, model), atol=1e-7)
    torch.testing.assert_close(of_states, as_state(of_rows))
    with pytest.raises(ValueError, match=r"model must be \[400\]"):
        fedgen.aggregate(rows, name, f=2, model=model[:10])


@pytest.mark.parametrize(
    "rule",
    ["flame", "alignins", "fldetector", lambda updates, model: updates[0]],
    ids=["flame", "alignins", "fldetector", "function"],
)
@pytest.mark.parametrize("wrappers", [[], ["nnm"]], ids=["alone", "wrapped"])
def test_a_rule_that_needs_the_global_model_refuses_without_it(rule, wrappers):
    with pytest.raises(ValueError, match=r"^the rule needs .* pass it as model"):
        fedgen.aggregate(np.eye(5), rule, f=1, wrappers=wrappers)
    with warnings.catch_warnings(action="error"):
        fedgen.aggregate(np.eye(5), "flame", compare="updates", f=0, wrappers=wrappers)


@pytest.mark.parametrize("columns", [1000, 20])
def test_foolsgold_compares_the_sums_of_each_clients_updates(columns):
    random, sums, memory = np.random.default_rng(0), np.zeros((9, 100)), {}
    goal = random.normal(size=100)
    for _ in range(12):
        clients = random.permutation(9)[:6]
        rows = random.normal(size=(6, 100)) + 0.5 * (clients < 3)[:, None] * goal
        sums[clients] += rows
        result = aggregated(FoolsGold(columns=columns), rows, goal, clients=torch.from_numpy(clients), memory=memory)
        memory = result.memory
        expected = FoolsGold(history=False)(sums[clients, :: -(-100 // columns)]).coefficients
        torch.testing.assert_close(result.coefficients, expected)
        np.testing.assert_allclose(result.aggregate, expected.numpy() @ rows)


@pytest.mark.ci
@pytest.mark.parametrize("lacking", [", (history|columns)", r"(, history|, columns|\nscope)"], ids=["rule", "scope"])
def test_a_stored_run_of_foolsgold_resumes_without_history(lacking, tiny, run_in):
    """Without `scope`, the run also lacks a key whose earlier value would change its identity."""

    def experiment(rounds, **parameters):
        return tiny(
            aggregation={"rule": {"name": "foolsgold", **parameters}}, federation={"rounds": rounds, "cohort": 9}
        )

    part = run_in(experiment(2, history=False), "part")
    resolved = part.folder / "resolved.toml"
    resolved.write_text(re.sub(lacking + r' = [\w"]+', "", resolved.read_text()))
    assert "history" not in resolved.read_text()
    resumed = fedgen.resume(part.folder, rounds=4)
    assert resumed.sha256 == run_in(experiment(4, history=False), "whole").sha256
    assert resumed.sha256 != run_in(experiment(4), "new").sha256


def test_a_client_cannot_overflow_its_sum_in_foolsgold():
    rows, memory = torch.eye(4), None
    rows[0, 0] = 2e38
    for _ in range(3):
        result = fedgen.aggregate(rows, "foolsgold", memory=memory)
        memory = result.memory
    assert result.coefficients.tolist() == [0.25] * 4


@pytest.mark.release
def test_foolsgold_in_gossip_with_spsa_says_to_switch_its_history_off(tiny, run_in):
    experiment = tiny(
        training={"method": {"name": "spsa", "shared": True}, "steps": None},
        federation={"mode": "gossip"},
        aggregation={"rule": "foolsgold"},
    )
    with pytest.raises(fedgen.SettingError, match="set history = false"):
        run_in(experiment)
    without = experiment.replace(aggregation={"rule": {"name": "foolsgold", "history": False}})
    assert run_in(without, "without").state == "completed"


def test_a_global_model_of_another_form_is_refused():
    module = torch.nn.Linear(2, 1)
    with pytest.raises(ValueError, match=r"model must have the form of one update.*state dict; got a Linear"):
        fedgen.aggregate([module.state_dict()] * 5, "flame", model=module)
    with pytest.raises(ValueError, match="model must have the form of one update, a flat vector"):
        fedgen.aggregate(torch.eye(3), "flame", model=module.state_dict())
