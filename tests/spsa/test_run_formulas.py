"""Whole runs of SPSA against a plain loop, for each numerical option, and the thresholds of its codes and audits."""

from hashlib import sha256

import numpy as np
import pytest
import torch
from scipy.stats import norm
from small_runs import (
    CLIENTS,
    INITIAL,
    ROUNDS,
    SIZES,
    STREAMS,
    assert_close,
    cohorts_of,
    final_state,
    loss_of,
    small_experiment,
)

from fedgen.federation import Federation
from fedgen.spsa.audits import Trust
from fedgen.spsa.byte_codes import CODES
from fedgen.spsa.replica import Replica, SpsaMessages
from fedgen.spsa.update_log import read_records

LR, EPS, SAMPLES = 0.07, 0.125, 2
SCALES = np.array([mantissa * 2.0**octave for octave in range(-20, 20) for mantissa in (1, 1.25, 1.5, 1.75)])
QUANTILES = norm.ppf((np.arange(256) + 0.5) / 256)


def spsa_experiment(options, lr=LR, **tables):
    method = {"name": "spsa", "code": "float32", "eps": EPS, "samples": SAMPLES, **options}
    return small_experiment(training={"method": method, "optimizer": {"lr": lr}}, **tables)


def direction_of(step, number, is_normal=False):
    words = STREAMS.words("spsa", step, torch.tensor([number]), 4)[0]
    if is_normal:
        return np.round(4096 * QUANTILES / QUANTILES.std())[words.view(np.uint8)[: len(INITIAL)]] / 4096
    return np.array([1.0 if int(words[0]) >> bit & 1 else -1.0 for bit in range(len(INITIAL))])


def directions_of(step, group, is_normal=False):
    return np.array([direction_of(step, SAMPLES * group + sample, is_normal) for sample in range(SAMPLES)])


def measure(model, client, directions):
    differences = [loss_of(model + EPS * z, client) - loss_of(model - EPS * z, client) for z in directions]
    return np.array(differences) / (2 * EPS)


def plain_spsa(cohorts, quantise=lambda derivatives: derivatives, is_normal=False, total_size=None):
    """Return the final model if every client has directions of its own."""
    model = INITIAL
    for step, cohort in enumerate(cohorts):
        directions = np.array([directions_of(step, client, is_normal) for client in cohort])
        derivatives = np.array([measure(model, client, z) for client, z in zip(cohort, directions, strict=True)])
        shares = SIZES[cohort] / (total_size or SIZES[cohort].sum()) / SAMPLES
        model = model - LR * np.einsum("n,ns,nsd->d", shares, quantise(derivatives), directions)
    return model


def round_to_scales(values):
    return np.sign(values) * SCALES[abs(abs(values)[..., None] - SCALES).argmin(-1)]


def clip_to_median(values):
    bound = 1.3 * np.median(abs(values))
    return values.clip(-bound, bound)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "formula"),
    [
        pytest.param({"directions": "normal"}, {"is_normal": True}, id="normal"),
        pytest.param({"clip": 1.3}, {"quantise": clip_to_median}, id="clip"),
        pytest.param({"code": "log8", "slope": 0.4}, {"quantise": round_to_scales}, id="log8"),
        pytest.param({"code": "sign", "slope": 0.4}, {"quantise": lambda values: 0.375 * np.sign(values)}, id="sign"),
        pytest.param(
            {"commutative": True, "limit": 3.0, "code": "int4", "slope": 0.4},
            {"quantise": lambda values: np.rint(8 * values).clip(-7, 7) / 8, "total_size": SIZES.sum()},
            id="commutative",
        ),
    ],
)
def test_a_run_equals_the_plain_loop(options, formula, run_in):
    result = run_in(spsa_experiment(options))
    assert_close(final_state(result)["model"], plain_spsa(cohorts_of(result), **formula))


@pytest.mark.ci
@pytest.mark.parametrize(("code", "slope", "target", "largest"), [("int8", 0.15, 32, 127), ("int4", 9.0, 3, 7)])
def test_the_scale_of_a_linear_code_starts_at_the_slope_and_follows_the_numbers(code, slope, target, largest, run_in):
    levels = [np.flatnonzero(slope / target >= SCALES)[-1]]

    def quantise(derivatives):
        scale = SCALES[levels[-1]]
        numbers = np.rint(derivatives / scale).clip(-largest, largest)
        ratio = np.median(abs(numbers)) / target
        levels.append(levels[-1] + np.select([ratio > 3, ratio > 1.5, ratio < 0.25, ratio < 0.75], [4, 1, -4, -1]))
        return scale * numbers

    result = run_in(spsa_experiment({"code": code, "slope": slope}))
    assert_close(final_state(result)["model"], plain_spsa(cohorts_of(result), quantise))
    assert len(set(levels)) > 2


@pytest.mark.ci
def test_every_third_record_has_the_hash_of_the_weights_after_its_step(run_in):
    result = run_in(spsa_experiment({"hash_every": 3}, federation={"rounds": 6}))
    digests = [record.digest for record in read_records((result.folder / "updates.log").read_bytes())]
    assert [len(digest) for digest in digests] == [0, 0, 32, 0, 0, 32]
    assert digests[-1] == sha256(final_state(result)["model"].numpy().astype("<f4").tobytes()).digest()


def test_the_level_changes_only_beyond_its_thresholds():
    changes = {7: -4, 8: -1, 23: -1, 24: 0, 48: 0, 49: 1, 96: 1, 97: 4}
    for median, change in changes.items():
        assert CODES["int8"].choose_next_level(np.array([0, -median, 127], np.int8), 10) == 10 + change


def test_the_logarithmic_code_covers_sixteen_octaves_on_each_side_of_the_slope():
    code = CODES["log8"]
    level = code.choose_first_level(4.0)
    smallest = 1.25 * 2.0**-14
    numbers = code.encode(np.array([0.49 * smallest, 0.51 * smallest, -4.0, 1e9]), level)
    assert code.decode(numbers, level).tolist() == [0, smallest, -4, 1.75 * 2**17]


def draw_from_pool(step, client):
    numbers = STREAMS.words("spsa.pool", step, torch.tensor([client]), SAMPLES)[0] % 5
    return np.array([direction_of(0, int(number)) for number in numbers])


@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "choose_directions"),
    [
        pytest.param({"group": 3}, lambda step, client: directions_of(step, client // 3), id="group"),
        pytest.param({"pool": 5}, draw_from_pool, id="pool"),
        pytest.param(
            {"audit_every": 3}, lambda step, client: directions_of(step, client if step % 3 else 0), id="audit"
        ),
    ],
)
def test_a_common_direction_gets_the_median_derivative_and_the_summed_weight(options, choose_directions, run_in):
    result = run_in(spsa_experiment(options))
    model = INITIAL
    for step, cohort in enumerate(cohorts_of(result)):
        by_direction = {}
        for client in cohort:
            directions = choose_directions(step, client)
            share = SIZES[client] / SIZES[cohort].sum() / SAMPLES
            for direction, derivative in zip(directions, measure(model, client, directions), strict=True):
                by_direction.setdefault(tuple(direction), []).append((derivative, share))
        for direction, measurements in by_direction.items():
            derivatives, shares = np.transpose(measurements)
            model = model - LR * shares.sum() * np.median(derivatives) * np.array(direction)
    assert_close(final_state(result)["model"], model)


@pytest.mark.ci
@pytest.mark.parametrize("commutative", [False, True])
def test_shared_derivatives_are_quantised_before_and_after_their_mean(commutative, run_in):
    result = run_in(spsa_experiment({"shared": True, "code": "log8", "slope": 0.4, "commutative": commutative}))
    model = INITIAL
    for step, cohort in enumerate(cohorts_of(result)):
        directions = directions_of(step, 0)
        sent = round_to_scales(np.array([measure(model, client, directions) for client in cohort]))
        mean = SIZES[cohort] @ sent / (SIZES if commutative else SIZES[cohort]).sum()
        model = model - LR * round_to_scales(mean) @ directions / SAMPLES
    assert_close(final_state(result)["model"], model)


@pytest.mark.ci
def test_a_peer_measures_with_the_messages_that_its_hops_have_brought(run_in):
    result = run_in(spsa_experiment({"limit": 3.0}, gossip={"topology": "ring", "hops": 2}))
    changes = {}
    for step in range(ROUNDS):
        for peer in range(CLIENTS):
            model = INITIAL.copy()
            for (sent_step, origin), change in changes.items():
                distance = min((peer - origin) % CLIENTS, (origin - peer) % CLIENTS)
                if distance <= 2 * (step - sent_step):
                    model += change
            directions = directions_of(step, peer)
            share = SIZES[peer] / SIZES.sum() / SAMPLES
            changes[step, peer] = -LR * share * measure(model, peer, directions) @ directions
    assert_close(final_state(result)["model"], [INITIAL + sum(changes.values())] * CLIENTS)


@pytest.mark.parametrize(("limit", "power_of_two"), [(4.0, 4), (4.5, 8)])
def test_commutative_weights_wrap_around_at_the_limit(limit, power_of_two):
    recipe = Federation(spsa_experiment({"commutative": True, "limit": limit})).method.recipe
    replica = Replica.from_initial(recipe, torch.tensor(INITIAL).float())
    derivatives = np.array([[40, 55]], np.float32) * power_of_two
    replica.apply(2, SpsaMessages(np.array([4]), derivatives))
    moved = INITIAL - LR * SIZES[4] / SIZES.sum() / SAMPLES * derivatives[0] @ directions_of(2, 4)
    assert abs(moved).max() > power_of_two
    assert_close(replica.weights, (moved + power_of_two) % (2 * power_of_two) - power_of_two)


@pytest.mark.parametrize(
    ("bounded", "step", "distance", "limit"),
    [(False, 64, 0.9, 4), (False, 64, 0.5, 2), (False, 63, 1.9, 2), (True, 64, 1.9, 2)],
)
def test_the_grid_doubles_every_64_steps_if_it_is_half_full_and_not_bounded(bounded, step, distance, limit):
    recipe = Federation(spsa_experiment({"bounded": bounded, "samples": 1})).method.recipe
    replica = Replica.from_initial(recipe, torch.tensor(INITIAL).float())
    replica.apply(step, SpsaMessages(np.array([4]), np.array([[-distance / LR]], np.float32)))
    assert_close(replica.weights, (INITIAL + distance * direction_of(step, 4)).clip(-2, 2))
    assert replica.grid.limit == limit


@pytest.mark.parametrize(("options", "directions"), [({}, 8), ({"group": 2}, 4), ({"shared": True}, 2)])
def test_the_default_rate_grows_with_the_directions_of_a_round(options, directions):
    recipe = Federation(spsa_experiment(options, lr="auto")).method.recipe
    assert recipe.lr(0) == pytest.approx(0.025 * directions / len(INITIAL) ** 0.5, rel=0.01)


def test_an_audit_averages_the_agreement_with_the_median_of_the_others():
    before = Trust(agreement=np.array([0.5, 0.1, 0.0, 0.2]), audits=np.array([1, 7, 0, 40]))
    # The median magnitude is 2, and the medians of the others are 0.5, 2.5 and 4.
    after = before.with_audit(np.array([0, 2, 3]), np.array([[6.0], [2.0], [-1.0]]))
    assert_close(after.agreement, [(0.5 + 0.25) / 2, 0.1, 1.0, 0.2 + (-1 - 0.2) / 32])
    assert after.audits.tolist() == [2, 7, 1, 41]


@pytest.mark.parametrize(("audits", "shortfall"), [(4, 0.75), (100, 1.5 / 32**0.5)])
def test_a_client_is_distrusted_beyond_a_shortfall_that_shrinks_with_its_audits(audits, shortfall):
    agreement = 0.6 - shortfall * np.array([9, 0, 0, 0, 0.99, 1.01])
    assert Trust(agreement, np.full(6, audits)).weigh(np.arange(1, 6)).tolist() == [1, 1, 1, 1, 0]
