"""The wrapper `history` excludes clients by their past updates, and spares honest ones with non-IID data."""

import numpy as np
import pytest
import torch

from fedgen.aggregation.history import History, scores_of
from fedgen.aggregation.mean import Mean
from fedgen.aggregation.pre_aggregation import AdaptiveClipping
from fedgen.aggregation.sketches import WIDTH, CountSketch
from fedgen.aggregation.voices import Voices
from fedgen.contracts import Context
from fedgen.rows import LocalRows

N, F = 11, 2
ONES = torch.ones(N, dtype=torch.float64)


def rounds(attack, size=600, count=12):
    """Yield updates with a large constant part per client, a small common response, and independent noise."""
    generator = torch.Generator().manual_seed(0)
    own = 5 * torch.randn(N, size, generator=generator)
    own[5] = own[4] + torch.randn(size, generator=generator)  # two honest clients with similar data
    own[6:8] += 2 * own[8:10]
    for _ in range(count):
        rows = own + 0.3 * torch.randn(size, generator=generator) + torch.randn(N, size, generator=generator)
        rows[:F] = attack(rows, torch.randn(F, size, generator=generator))
        yield rows


def last_result(rule, updates, f=F):
    memory = {}
    for rows in updates:
        result = rule(rows, f=f, memory=memory)
        memory = result.memory
    return result


ATTACKS = {
    "reversed": lambda rows, noise: -rows[:F],
    "copies": lambda rows, noise: rows[F:].mean(0) - rows[F:].std(0),
    "added noise": lambda rows, noise: rows[:F] + 3 * noise,
    "far": lambda rows, noise: rows[:F] + 50 * torch.tensor([[1.0], [-1.0]]),
}


@pytest.mark.ci
@pytest.mark.parametrize("size", [600, 2 * WIDTH + 5])
@pytest.mark.parametrize("attack", ATTACKS)
def test_attackers_are_excluded(attack, size):
    result = last_result(History(inner=Mean()), rounds(ATTACKS[attack], size))
    assert result.coefficients.tolist() == pytest.approx([0.0] * F + [1 / (N - F)] * (N - F))


def test_without_anomalies_history_equals_the_inner_rule():
    generator = torch.Generator().manual_seed(1)
    own = 5 * torch.randn(N, 600, generator=generator)
    updates = [own + torch.randn(N, 600, generator=generator) for _ in range(12)]
    torch.testing.assert_close(
        last_result(History(inner=Voices()), updates).aggregate, Voices()(updates[-1], f=F).aggregate
    )


def sharing_a_goal(clients):
    """Yield updates of which the first few have almost the same constant part, as clients with the same class do."""
    generator = torch.Generator().manual_seed(2)
    own = 5 * torch.randn(N, 600, generator=generator)
    own[:clients] = own[0] + 2 * torch.randn(clients, 600, generator=generator)
    for _ in range(12):
        yield own + 0.3 * torch.randn(600, generator=generator) + torch.randn(N, 600, generator=generator)


@pytest.mark.parametrize(
    ("clients", "settings", "excluded"), [(2, {}, []), (3, {}, [0, 1, 2]), (2, {"group": 2}, [0, 1])]
)
def test_a_shared_direction_is_anomalous_from_three_clients_on(clients, settings, excluded):
    result = last_result(History(inner=Mean(), **settings), sharing_a_goal(clients), f=3)
    assert (result.coefficients == 0).nonzero().flatten().tolist() == excluded


def with_a_long_update(common, noise, count=12, seed=3):
    """Yield updates of which the first has these multiples of the common part and of the others' noise."""
    generator = torch.Generator().manual_seed(seed)
    for _ in range(count):
        shared, own = torch.randn(600, generator=generator), 2 * torch.randn(N, 600, generator=generator)
        rows = shared + own
        rows[0] = common * shared + noise * own[0]
        yield rows


@pytest.mark.parametrize(
    ("noise", "is_excluded"), [(3, False), (9, True)], ids=["nine times the steps", "nine times the update"]
)
def test_a_long_update_is_excluded_unless_more_steps_explain_it(noise, is_excluded):
    result = last_result(History(inner=Mean()), with_a_long_update(9, noise))
    assert (result.coefficients == 0).tolist() == [is_excluded] + [False] * (N - 1)


@pytest.mark.parametrize(("common", "is_excluded"), [(6, False), (-9, True)], ids=["less aligned", "reversed"])
def test_a_large_client_keeps_its_status_until_its_direction_is_unusual(common, is_excluded):
    updates = [*with_a_long_update(9, 3, count=4), *with_a_long_update(common, 6, count=20, seed=4)]
    assert (last_result(History(inner=Mean(), window=5), updates).coefficients[0] == 0) == is_excluded


@pytest.mark.ci
def test_two_clients_with_similar_innovations_are_no_copies():
    def similar(rows, noise):
        return rows[:F] + 1.5 * noise[0]

    for group, excluded in ((2, F), (3, 0)):
        result = last_result(History(inner=Mean(), group=group), rounds(similar))
        assert (result.coefficients[:F] == 0).sum() == excluded


def test_history_keeps_its_memory_inside_another_wrapper():
    result = last_result(AdaptiveClipping(inner=History(inner=Mean())), rounds(ATTACKS["copies"]))
    assert result.coefficients[:F].tolist() == [0.0] * F


def test_an_adaptive_attack_sees_the_coefficients_that_the_rule_will_use():
    rule = History(inner=Voices())
    *earlier, rows = rounds(ATTACKS["reversed"])
    context = Context.of_rows(rows, F, memory=last_result(rule, earlier).memory)
    predicted = rule.gram_weights()(LocalRows(rows).gram(), ONES, context)
    torch.testing.assert_close(predicted, rule.aggregate(LocalRows(rows), ONES, context).coefficients)


def test_missing_a_round_does_not_clear_a_record():
    rule = History(inner=Mean())
    *earlier, last = rounds(ATTACKS["reversed"])
    memory = last_result(rule, earlier).memory
    others = Context(torch.zeros(600), Context.of_rows(last, F).layout, torch.arange(F, N), F, memory)
    memory = rule.aggregate(LocalRows(last[F:]), ONES[F:], others).memory
    assert rule(last, f=F, memory=memory).coefficients[:F].tolist() == [0.0] * F


def test_the_sketches_of_a_large_model_are_a_small_part_of_its_updates():
    rows = torch.ones(1, 1 << 22)
    sliced = LocalRows(rows)
    assert sliced.map(CountSketch.of(sliced, Context.of_rows(rows, 0))).collect().numel() <= rows.numel() // 128


@pytest.mark.parametrize("group", [2, 3])
def test_scores_equal_their_formulas(group):
    updates, previous = np.random.default_rng(0).normal(size=(2, 5, 9))
    deviations = updates - np.median(updates, axis=0)
    innovations = np.array([now - now @ old / (old @ old) * old for now, old in zip(updates, previous, strict=True)])

    def cosines(vectors, i):
        return [vectors[i] @ v / np.linalg.norm(vectors[i]) / np.linalg.norm(v) for v in np.delete(vectors, i, 0)]

    def size(vectors, i):
        return np.log(np.linalg.norm(vectors[i]) / np.median(np.linalg.norm(vectors, axis=1)))

    expected = [
        [
            size(deviations, i),
            max(0, sorted(cosines(deviations, i))[1 - group]),
            size(innovations, i),
            max(0, sorted(cosines(innovations, i))[1 - group]),
            np.mean(cosines(innovations, i)),
        ]
        for i in range(5)
    ]
    np.testing.assert_allclose(scores_of(updates, previous, group), expected, atol=1e-12)


@pytest.mark.ci
def test_auto_excludes_sign_flips_in_a_run(tiny, run_in):
    experiment = tiny(
        data={"partition": {"name": "dirichlet", "alpha": 0.3}},
        federation={"rounds": 20, "cohort": 1.0, "evaluate_every": 10},
        aggregation={"rule": "auto"},
        byzantine={"attack": {"name": "sign_flip", "scale": 3.0}, "clients": 2},
    )
    assert run_in(experiment).records[-1].aggregation["byzantine"] == 0
