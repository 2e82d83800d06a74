"""Each mechanism adds the noise that it reports to the accountant, relative to what an extreme neighbour changes."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from paths import ROOT
from scipy.stats import norm
from small_runs import (
    CLIENTS,
    COHORT,
    INITIAL,
    LR,
    ROUNDS,
    SIZES,
    STREAMS,
    assert_close,
    clip_norms,
    cohorts_of,
    final_state,
    small_experiment,
    update_of,
)

from fedgen import Experiment
from fedgen.clients.client_failures import train_survivors
from fedgen.contracts import PrivacyCost, Samples
from fedgen.federation import Federation
from fedgen.privacy.ledger import Ledger, epsilon_of

CLIP, EPSILON, DELTA = 0.35, 2.5, 1e-3
TARGET = {"epsilon": EPSILON, "delta": DELTA}
REPEATABLE = {"noise": "repeatable"}
SERVER = CLIENTS
SENDERS, SECURE_MINIMUM = 4, 5
"""The clients whose noise reaches a sum, and those among whom secure aggregation divides the full noise."""
GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [16]}, "latent": 3, "output": "linear"}


def assert_meets_target(shift):
    """Check a Gaussian mechanism whose sensitivity is `shift` standard deviations (Balle and Wang, theorem 8)."""
    delta = norm.cdf(shift / 2 - EPSILON / shift) - np.exp(EPSILON) * norm.cdf(-shift / 2 - EPSILON / shift)
    assert delta == pytest.approx(DELTA, rel=1e-3)


def shift_of(costs):
    return sum(cost.times / cost.multiplier**2 for cost in costs) ** 0.5


def draw_normal(purpose, round, clients):
    """Return the seeded noise, with the margin that covers the rounding to a grid."""
    return 1.001 * STREAMS.normal(purpose, round, torch.tensor(clients), len(INITIAL)).numpy()


def clipped_updates(model, cohort):
    return clip_norms(np.array([update_of(model, client) for client in cohort]), CLIP)


def send(federation, broadcast, x, y, round, copies=1):
    """Return the rows of so many clients with the same samples, which differ only in their noise."""
    block = federation.block(torch.zeros(copies, dtype=torch.int64), broadcast.start, {}, round)
    samples = Samples.of(torch.stack([x] * copies), torch.stack([y] * copies))
    block = replace(block, clients=torch.arange(copies), samples=samples, counts=torch.full((copies,), len(y)))
    return federation.method.client_update(broadcast, block).rows.double()


# Noise on updates


@pytest.mark.ci
@pytest.mark.parametrize("name", ["central", "local"])
def test_a_run_with_a_release_has_its_noise_and_is_charged_for_twice_the_clip(name, run_in):
    privacy = {"release": {"name": name, "clip": CLIP, "multiplier": 0.6}, **REPEATABLE}
    result = run_in(small_experiment(privacy=privacy, aggregation={"weights": "samples"}))
    model = INITIAL
    for round, cohort in enumerate(cohorts_of(result)):
        shares = SIZES[cohort] / SIZES[cohort].sum()
        if name == "central":
            noise = shares.max() * draw_normal(name, round, [SERVER])[0]
        else:
            noise = shares @ draw_normal(name, round, cohort)
        model = model + shares @ clipped_updates(model, cohort) + 0.6 * CLIP * noise
    assert_close(final_state(result)["model"], model)
    (release,) = result.privacy["releases"]
    assert (release["multiplier"], release["rate"]) == (0.3, 1)
    assert release["times"] == np.bincount(np.concatenate(cohorts_of(result))).max()


@pytest.mark.ci
def test_dp_fedavg_divides_the_noisy_sum_by_the_expected_cohort(run_in):
    result = run_in(small_experiment(privacy={"clip": CLIP, **TARGET, **REPEATABLE}))
    (release,) = result.privacy["releases"]
    assert (release["rate"], release["times"], release["participants"]) == (COHORT / CLIENTS, ROUNDS, CLIENTS)
    assert {len(cohort) for cohort in cohorts_of(result)} != {COHORT}
    model = INITIAL
    for round, cohort in enumerate(cohorts_of(result)):
        noise = release["multiplier"] * CLIP * draw_normal("participants.0", round, [SERVER])[0]
        model = model + (clipped_updates(model, cohort).sum(0) + noise) / COHORT
    assert_close(final_state(result)["model"], model)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("privacy", "sensitivity"),
    [
        pytest.param({"clip": CLIP, **TARGET}, CLIP / CLIENTS, id="added"),
        pytest.param(
            {"release": {"name": "central", "clip": CLIP, "multiplier": 0.6}}, 2 * CLIP / CLIENTS, id="replaced"
        ),
    ],
)
def test_each_step_of_servergen_is_clipped_gets_new_noise_and_is_charged(privacy, sensitivity):
    training = {"method": {"name": "servergen", "generator_steps": 3}}
    tables = {"model": GAN, "training": training, "federation": {"cohort": CLIENTS}}
    federation = Federation(small_experiment(privacy=privacy | REPEATABLE, **tables))
    mechanism = federation.privacy_mechanism
    context = federation.mechanism_context(torch.arange(CLIENTS), torch.ones(CLIENTS), federation.method.layout, 0)
    context = replace(context, derives=True, derived=True)
    assert_close(mechanism.sent(torch.full((CLIENTS, 9), 1e6), context).norm(dim=1), CLIP)
    noise = sum(mechanism.combined(torch.zeros(10_000), replace(context, aggregates=step)) for step in range(3))
    shift = shift_of(mechanism.spent(replace(context, aggregates=3)))
    assert 3 * sensitivity / float(noise.std()) == pytest.approx(shift, rel=0.03)
    if "epsilon" in privacy:
        assert_meets_target(shift * ROUNDS**0.5)


@pytest.mark.ci
def test_an_added_client_moves_fedsyns_sum_by_the_clip_and_hides_its_labels():
    privacy = {"clip": CLIP, **TARGET, **REPEATABLE}
    tables = {"model": GAN, "training": {"method": "fedsyn", "steps": 1}, "federation": {"cohort": CLIENTS}}
    federation = Federation(small_experiment(privacy=privacy, **tables))
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 0)
    block = federation.block(torch.tensor([0]), broadcast.start, {}, 0)
    extreme = Samples.of(torch.full((1, 2, 4), 1e3), torch.tensor([[2, 2]]))
    (row,) = train_survivors(federation, broadcast, replace(block, samples=extreme, counts=torch.tensor([2])))[0].rows
    assert_close(row.norm(), CLIP)
    assert not row[-3:].any()


@pytest.mark.ci
@pytest.mark.parametrize(("method", "model", "networks"), [("sgd", {}, 1), ("fedsyn", GAN, 2)], ids=["sgd", "fedsyn"])
def test_the_noise_of_dp_sgd_covers_a_samples_gradients_in_all_networks(method, model, networks):
    clip = 0.02
    privacy = {"unit": "sample", "clip": clip, **TARGET, **REPEATABLE}
    tables = {"model": model, "training": {"method": method, "steps": 1}, "federation": {"cohort": CLIENTS}}
    federation = Federation(small_experiment(privacy=privacy, **tables))
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 0)
    block = federation.block(torch.tensor([0]), broadcast.start, {}, 0)
    x, y = torch.full((1, 4), -1e3), torch.tensor([1])
    block = replace(block, samples=Samples.of(x[None], y[None]))
    without, added = (
        federation.method.client_update(broadcast, replace(block, counts=torch.tensor([count]))).rows
        for count in (0, 1)
    )
    change = float((added - without).norm())
    assert change == pytest.approx(LR * clip * networks**0.5 / SIZES.mean(), rel=1e-3)
    rows = send(federation, broadcast, x, y, 0, copies=200)[:, : federation.learner.model.layout.size]
    multiplier = federation.privacy_mechanism.multiplier
    assert float(rows.var(0).mean().sqrt()) / change == pytest.approx(multiplier, rel=0.04)
    assert_meets_target(ROUNDS**0.5 / multiplier)


# Noise on sums, of which each client adds a share


def measure_shift(federation, broadcast, x, y, round):
    """Return by how many standard deviations the last sample moves the sum of `SENDERS`, and what is charged."""
    change = send(federation, broadcast, x, y, round) - send(federation, broadcast, x[:-1], y[:-1], round)
    deviations = SENDERS**0.5 * send(federation, broadcast, x, y, round, copies=300).std(0)
    costs = federation.method.spent(broadcast, SimpleNamespace(clients=torch.arange(SENDERS)))
    return float((change / deviations).norm()), shift_of(costs)


@pytest.mark.ci
@pytest.mark.parametrize(("upload", "sums"), [("packed", None), ("second_moment", "secure")])
def test_an_extreme_sample_costs_what_ggeur_charges(upload, sums):
    wrapper = {"name": "ggeur", "clip": CLIP, "upload": upload, **TARGET}
    tables = {"training": {"wrappers": [wrapper]}, "federation": {"cohort": CLIENTS}}
    federation = Federation(small_experiment(privacy={"sums": sums, **REPEATABLE}, **tables))
    broadcast = federation.method.broadcast(federation.method.initial_state(0), -1)
    x = torch.tensor([[0.1, 0.2, 0.0, 0.1], [0.0, -1e6, 0.0, 0.0]])
    measured, charged = measure_shift(federation, broadcast, x, torch.tensor([0, 2]), -1)
    assert measured == pytest.approx(charged, rel=0.08)
    assert_meets_target(charged * (SENDERS / (SECURE_MINIMUM if sums else CLIENTS)) ** 0.5)
    assert_meets_target(shift_of(federation.method.planned(-1)))


SCHEMA = """
label = "diabetes"
[columns]
age = { type = "whole number", range = [0, 120] }
pressure = { type = "whole number", range = [50, 250] }
diabetes = { type = "yes/no" }
"""
EXTREME_ROWS = torch.tensor([[40.0, 120.0], [1e6, -1e6]]), torch.tensor([0, 1])


@pytest.fixture
def build_for_table(tmp_path):
    def build(method, sums):
        (tmp_path / "schema.toml").write_text(SCHEMA)
        table = {"name": "table", "path": str(ROOT / "examples/patients.csv"), "schema": str(tmp_path / "schema.toml")}
        data = {"dataset": table | {"ignore": ["hospital", "smoker", "ward"]}, "clients": CLIENTS, "partition": "iid"}
        privacy = {"sums": sums, **REPEATABLE}
        return Federation(Experiment(data=data, training={"method": method | TARGET}, privacy=privacy))

    return build


@pytest.mark.parametrize(
    ("ask", "columns", "sums"),
    [
        ("count", [], None),
        ("histogram", ["age"], "secure"),
        ("mean", ["age", "pressure"], "secure"),
        ("correlation", ["age", "pressure"], None),
    ],
)
def test_an_extreme_row_costs_what_a_question_charges(ask, columns, sums, build_for_table):
    federation = build_for_table({"name": "question", "ask": ask, "columns": columns}, sums)
    broadcast = federation.method.broadcast(federation.method.initial_state(0), -1)
    x, y = EXTREME_ROWS
    change = send(federation, broadcast, x, y, -1) - send(federation, broadcast, x[:1], y[:1], -1)
    assert_close(change.norm(), federation.method.summary.sensitivity)
    measured, charged = measure_shift(federation, broadcast, x, y, -1)
    assert measured == pytest.approx(charged, rel=0.08)
    assert_meets_target(charged * (SENDERS / (SECURE_MINIMUM if sums else CLIENTS)) ** 0.5)


@pytest.mark.ci
@pytest.mark.parametrize("sums", [None, "secure"])
def test_an_extreme_row_costs_what_each_exchange_of_marginals_charges(sums, build_for_table):
    federation = build_for_table({"name": "marginals"}, sums)
    method, clients = federation.method, torch.arange(CLIENTS)
    state = method.initial_state(0)
    rounds = range(-method.setup_rounds, 0)
    for round in rounds:
        broadcast = method.broadcast(state, round)
        measured, charged = measure_shift(federation, broadcast, *EXTREME_ROWS, round)
        assert measured == pytest.approx(charged, rel=0.08)
        if round < -1:
            rows = method.client_update(broadcast, federation.block(clients, broadcast.start, {}, round)).rows
            state = method.server_update(state, SimpleNamespace(clients=clients, aggregate=rows.sum(0)), round)
    assert_meets_target(shift_of([cost for round in rounds for cost in method.planned(round)]))


@pytest.mark.ci
@pytest.mark.parametrize("name", ["ggeur", "question", "marginals"])
def test_a_row_that_the_server_sees_alone_has_the_full_noise(name, build_for_table):
    x, y = EXTREME_ROWS
    if name == "ggeur":
        training = {"wrappers": [{"name": name, "clip": CLIP, "upload": "second_moment", **TARGET}]}
        federation = Federation(small_experiment(training=training, privacy=REPEATABLE))
        x = 1e6 * torch.eye(4)[:2]
    else:
        federation = build_for_table({"name": name, "noise": "each"} if name == "marginals" else {"name": name}, None)
    method = replace(federation.method, run_info=replace(federation.run_info, cross_silo=True))
    site = SimpleNamespace(method=method, block=federation.block)
    round = -method.setup_rounds
    of_the_sum, charged = measure_shift(site, method.broadcast(method.initial_state(0), round), x, y, round)
    assert of_the_sum * SENDERS**0.5 == pytest.approx(charged, rel=0.08)


# The ledger


@pytest.mark.ci
def test_a_sample_of_a_rarely_drawn_client_is_covered_by_group_privacy():
    """Two changes that each cost (e, d) cost (2 e, (1 + exp(e)) d) together. They get half of delta."""
    costs = [PrivacyCost("updates", 2.0, "participant", rate=0.05, times=40)]
    of_one_change = epsilon_of(costs, DELTA, "sample") / 2
    delta = DELTA / 2 / (1 + np.exp(of_one_change))
    assert of_one_change * 0.998 <= epsilon_of(costs, delta, "participant") <= of_one_change


def test_many_releases_at_a_low_rate_do_not_hide_few_at_a_high_rate():
    rare, frequent = PrivacyCost("steps", 2.0, rate=0.01, times=5), PrivacyCost("steps", 2.0, rate=0.5, times=3)
    ledger = Ledger().with_charges([rare], torch.tensor([7])).with_charges([frequent], torch.tensor([2]))
    assert set(ledger.accounts()) == {(rare,), (frequent,)}
