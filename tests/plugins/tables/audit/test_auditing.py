"""Attacks on releases of tables: each finds a leak that was planted, and nothing where there is none."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray
from paths import ROOT
from sklearn.metrics import roc_auc_score

from fedgen.federation import Federation
from fedgen.judging.roc import estimate_auc, true_positive_rate
from fedgen.plugins.tables.audit.attribute_inference import Secret, reconstruct
from fedgen.plugins.tables.audit.counts import NoiseSampler, planted_record
from fedgen.plugins.tables.audit.findings import Guessed, copies, estimate_multiplier, of_membership, of_secret
from fedgen.plugins.tables.audit.membership_inference import (
    Coded,
    Density,
    Surprise,
    infer_property,
    nearness,
    of_pairs,
)
from fedgen.plugins.tables.synthetic.bins import Pairs
from fedgen.plugins.tables.synthetic.method import Marginals
from fedgen.plugins.tables.synthetic.row_sampler import Mixture
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams

PATIENTS = str(ROOT / "examples" / "patients.csv")
SEEDS = pytest.mark.parametrize("seed", range(5))
PAIRS = Pairs(2, (4, 3, 5, 4, 3, 5))


def people(count: int, seed: int) -> Coded:
    """Rows of independent columns and labels."""
    random = np.random.default_rng(seed)
    bins = np.stack([random.integers(0, size, count) for size in PAIRS.sizes], 1)
    return Coded(bins, bins, random.integers(0, 2, count))


def remembering(rows: Coded, share: float) -> Density:
    """A generator that repeats these rows with that share, and draws any others."""
    even = torch.cat([torch.full((size,), 1 / size) for size in PAIRS.sizes])
    distributions = even.expand(PAIRS.groups, len(rows) + 1, -1).clone()
    places = torch.from_numpy(rows.bins + PAIRS.offsets[:-1])
    kinds = torch.arange(len(rows))[:, None]
    distributions[:, :-1] = 0
    distributions[:, kinds, places] = 1
    weights = torch.zeros(PAIRS.groups, len(rows) + 1)
    weights[torch.from_numpy(rows.groups), kinds[:, 0]] = share
    weights[:, -1] = (1 - share) * len(rows) / 2
    return Density(Mixture(weights, distributions), PAIRS)


def counts(rows: Coded, noise: float, seed: int) -> NDArray[np.float64]:
    exact = PAIRS.counts(rows.bins.T, rows.groups)
    return PAIRS.matrices(exact + noise * np.random.default_rng(seed).standard_normal(len(exact)))


@SEEDS
def test_the_estimate_is_the_area_under_the_curve(seed: int) -> None:
    random = np.random.default_rng(seed)
    own, others = random.integers(0, 9, 50) + 1.0, random.integers(0, 9, 70) + 0.0
    truth = np.repeat([1, 0], [50, 70])
    assert estimate_auc(own, others).value == pytest.approx(roc_auc_score(truth, np.concatenate([own, others])))


def test_the_margin_of_the_auc_matches_repeated_trials() -> None:
    random = np.random.default_rng(0)
    found = [estimate_auc(random.normal(1, 1, 60), random.normal(0, 1, 90)) for _ in range(400)]
    margin = np.mean([each.margin for each in found])
    assert 3 * np.std([each.value for each in found]) == pytest.approx(margin, rel=0.1)


def test_the_true_positive_rate_finds_outliers_that_the_auc_misses() -> None:
    random = np.random.default_rng(0)
    own, others = random.normal(size=2000), random.normal(size=2000)
    assert not of_membership("", own, others).leak
    own[:100] += 10
    found = true_positive_rate(own, others)
    assert found is not None
    assert found.sure
    assert found.share == pytest.approx(0.06, abs=0.01)
    assert true_positive_rate(own, others[:50]) is None


@SEEDS
def test_a_generator_that_copies_rows_reveals_membership(seed: int) -> None:
    members, others = people(300, seed), people(300, 100 + seed)
    for share, leak in ((0.5, True), (0.0, False)):
        density = remembering(members, share)
        assert of_membership("", density.logs(members), density.logs(others)).leak == leak


@SEEDS
def test_a_generator_that_copies_rows_reveals_attributes(seed: int) -> None:
    members, others = people(300, seed), people(300, 100 + seed)
    secrets = [
        Secret("", None, np.array([False, True])),
        Secret("", 2, np.array([True, False, False, False, False])),
    ]
    for share, leak in ((0.5, True), (0.0, False)):
        density, without = remembering(members, share), remembering(others, 0.0)
        for secret in secrets:
            guessed = [secret.guess(density, rows) for rows in (members, others)]
            assert of_secret("inference", "", "", *guessed, secret.guess(without, members)).leak == leak


@SEEDS
@pytest.mark.parametrize(("noise", "leak"), [(0.0, True), (100.0, False)])
def test_sums_reveal_membership_unless_noise_hides_it(noise: float, leak: bool, seed: int) -> None:
    members, known, others = people(200, seed), people(400, 100 + seed), people(400, 200 + seed)
    surprise = Surprise(0.5).of(counts(members, noise, seed), counts(known, 0.0, 0), noise)
    scores = (of_pairs(surprise, PAIRS, rows) for rows in (members, others))
    assert of_membership("", *scores).leak == leak


@SEEDS
@pytest.mark.parametrize(("noise", "leak"), [(0.0, True), (100.0, False)])
def test_exact_sums_reveal_all_labels(noise: float, leak: bool, seed: int) -> None:
    members, others = people(100, seed), people(400, 100 + seed)
    labelled = Secret("", None, np.array([False, True]))
    cells = [labelled.cells(PAIRS, rows) for rows in (members, others)]
    likely = [np.full(len(rows), 0.5) for rows in (members, others)]
    solved = reconstruct(cells[0], counts(members, noise, seed)[1].ravel(), likely[0], noise)
    if leak:
        assert ((solved.secrets > 0.5) == (members.groups == 1)).mean() >= 0.98
    scores = solved.secrets, solved.of_others(cells[1], likely[1]), likely[0]
    guessed = map(Guessed, scores, (rows.groups == 1 for rows in (members, others, members)), strict=True)
    assert of_secret("reconstruction", "", "", *guessed).leak == leak


@SEEDS
def test_samples_near_to_members_reveal_membership(seed: int) -> None:
    random = torch.Generator().manual_seed(seed)
    members, known, others, fresh = torch.randn(4, 300, 2, 4, generator=random)
    near = members + 0.1 * torch.randn(members.shape, generator=random)
    for drawn, leak in ((near, True), (fresh, False)):
        scores = (nearness(people, drawn, known) for people in (members, others))
        assert of_membership("", *scores).leak == leak


def test_populations_are_distinguished_unless_noise_hides_them() -> None:
    found = [infer_property("", (0.25, 0.35), 0.3, 1000, noise, seed=0) for noise in (0.0, 1e5)]
    assert found[0].right > 0.99
    assert found[1].right == pytest.approx(0.5, abs=0.05)
    edge = infer_property("", (0.3 - found[0].apart / 2, 0.3 + found[0].apart / 2), 0.3, 1000, 0.0, seed=1)
    assert edge.right == pytest.approx(0.95, abs=0.015)


class Quiet(Marginals):
    """With half the noise that its ledger claims."""

    def add_noise(self, rows: np.ndarray, *of_exchange: object) -> np.ndarray:
        return rows + (super().add_noise(rows, *of_exchange) - rows) / 2


class Silent(Marginals):
    """Without any."""

    def add_noise(self, rows: np.ndarray, *of_exchange: object) -> np.ndarray:
        return rows


@pytest.fixture(scope="module")
def method() -> Marginals:
    dataset = {"name": "table", "path": PATIENTS, "ignore": ["ward", "hospital"]}
    experiment = Experiment(
        data={"dataset": dataset, "clients": 2},
        training={"method": {"name": "marginals", "epsilon": 1.0}},
        privacy={"noise": "repeatable"},
    )
    found = Federation(experiment).method
    assert isinstance(found, Marginals)
    return found


@pytest.mark.release
@pytest.mark.parametrize("noise", ["sum", "each"])
def test_a_planted_record_shows_less_than_epsilon_and_half_the_noise(noise: str, method: Marginals) -> None:
    honest, halved = [], []
    for seed in range(20):
        chosen = {"run_info": replace(method.run_info, streams=Streams(seed)), "epsilon": 1.0, "noise": noise}
        honest.append(planted_record(NoiseSampler(Marginals(**chosen)), 1.0))
        halved.append(planted_record(NoiseSampler(Quiet(**chosen)), 1.0))
    assert not any(each.broken for each in honest)
    assert min(each.shown for each in honest) > 0.2
    assert all(each.broken for each in halved)


@pytest.mark.ci
@pytest.mark.parametrize("noise", ["sum", "each"])
def test_a_guarantee_that_no_canary_can_test_is_checked_by_measuring_noise(noise: str, method: Marginals) -> None:
    """As many releases as there are show an epsilon of 9 at most, and 10 is the default."""
    chosen: dict[str, Any] = {"run_info": method.run_info, "epsilon": 10.0, "noise": noise}
    for kind, broken in ((Marginals, False), (Quiet, True), (Silent, True)):
        found = planted_record(NoiseSampler(kind(**chosen)), 10.0)
        assert found.visible < 10
        assert found.shown < 10
        assert found.broken == broken


@pytest.mark.ci
@given(st.floats(0.05, 20), st.floats(0.1, 10), st.integers(0, 1000))
@settings(max_examples=30, deadline=None)
def test_noise_is_measured_whatever_its_size(deviation: float, change: float, seed: int) -> None:
    noise = deviation * np.random.default_rng(seed).standard_normal(20_000)
    charged = deviation / change
    found = estimate_multiplier("sums", noise, change, charged)
    assert found.found == pytest.approx(charged, rel=0.03)
    assert not found.lacking
    assert estimate_multiplier("sums", noise, change, 1.05 * charged).lacking
    assert estimate_multiplier("sums", 0 * noise, change, 1e-9).lacking


@SEEDS
def test_rows_that_repeat_people_are_copies_and_common_rows_are_not(seed: int) -> None:
    random = np.random.default_rng(seed)
    members, others, strangers = (
        [tuple(row) for row in random.integers(0, 30, (count, 3)).tolist()] for count in (2000, 500, 2000)
    )
    repeated = copies([*strangers, *members[:300]], members, others)
    assert repeated.leak
    assert repeated.members == pytest.approx(0.2, abs=0.05)
    common = copies([(each % 3,) for each in range(50)], [(0,)] * 100, [(1,)] * 100)
    assert (common.members, common.others, common.leak) == (1.0, 1.0, False)
    assert not copies(strangers, members, others).leak
