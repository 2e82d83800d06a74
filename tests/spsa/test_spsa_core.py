"""Replicas, codes and the log of one-byte SPSA, without a run around them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.parameters import Array
from fedgen.spsa.log import Damaged, LogFormat, Record, records
from fedgen.spsa.recipe import CODES, NORMAL, Grid, Recipe, level_of, size_of
from fedgen.spsa.replica import Received, Replica
from fedgen.streams import Streams

SIZE = 150


def recipe(**changes: object) -> Recipe:
    plain = Recipe(7, np.ones(8), CODES["int8"], lr=lambda step: 0.1, eps=lambda step: 1e-3)
    return replace(plain, **changes)  # type: ignore[arg-type]


def begun(chosen: Recipe, size: int = SIZE, scale: float = 0.3) -> Replica:
    weights = torch.randn(size, generator=torch.Generator().manual_seed(0)) * scale
    return Replica.begin(chosen, weights)


def bowl(replica: Replica, client: int) -> float:
    """A quadratic loss, whose slopes are known."""
    target = torch.linspace(-1, 1, len(replica.weights)) * (1 + client % 3)
    return float((replica.weights.double() - target).square().sum() / 2)


def round_of(replica: Replica, step: int, clients: list[int]) -> Received:
    sent = [replica.measure(step, client, lambda client=client: bowl(replica, client))[0] for client in clients]
    return Received(np.array(clients), np.stack(sent))


def signs(step: int, number: int, size: int = SIZE) -> Array:
    """The direction, bit by bit."""
    words = Streams(7).words("spsa", step, torch.tensor([number]), -(-size // 32))[0]
    return np.array([1.0 if int(words[i // 32]) >> i % 32 & 1 else -1.0 for i in range(size)])


@pytest.mark.parametrize("distribution", ["signs", "normal"])
def test_measuring_restores_the_weights_exactly_and_gives_the_directional_derivative(distribution: str) -> None:
    replica = begun(recipe(distribution=distribution, code=CODES["float32"], samples=3))
    before = replica.weights.clone()
    numbers, loss = replica.measure(5, 2, lambda: bowl(replica, 2))
    assert torch.equal(replica.weights, before)
    assert loss == pytest.approx(bowl(replica, 2), rel=1e-3)
    if distribution == "signs":
        gradient = replica.weights.double().numpy() - np.linspace(-1, 1, SIZE) * 3
        directions = np.stack([signs(5, 2 * 3 + sample) for sample in range(3)])
        np.testing.assert_allclose(numbers, directions @ gradient, rtol=1e-3, atol=1e-3)


@settings(max_examples=30, deadline=None)
@given(
    st.lists(st.integers(0, 7), unique=True, min_size=1, max_size=8).map(sorted),
    st.sampled_from(["int8", "int4", "sign", "log8", "float32"]),
    st.integers(1, 3),
    st.integers(0, 100),
)
def test_a_step_is_the_plain_formula(clients: list[int], code: str, samples: int, step: int) -> None:
    """w - lr * sum_k n_k / n mean_s slope_ks z_ks, up to the grid."""
    counts = np.arange(1.0, 9.0)
    chosen = recipe(code=CODES[code], samples=samples, counts=counts)
    replica = begun(chosen)
    before, level = replica.weights.double().numpy().copy(), replica.level
    received = round_of(replica, step, clients)
    replica.apply(step, received)
    slopes = chosen.code.decode(received.numbers, level)
    expected = before.copy()
    for client, own in zip(clients, slopes, strict=True):
        share = counts[client] / counts[clients].sum() / samples
        for sample, slope in enumerate(own):
            expected -= 0.1 * share * slope * signs(step, client * samples + sample)
    bound = replica.grid.limit
    assert (
        np.abs(replica.weights.numpy() - np.clip(expected, -bound, bound)).max()
        <= 1.01 * len(clients) * samples * replica.grid.unit
    )
    assert torch.equal(replica.weights, replica.grid.snap(replica.weights))


@pytest.mark.parametrize("code", sorted(CODES))
def test_a_loss_that_is_not_finite_gives_no_derivative(code: str) -> None:
    replica = begun(recipe(code=CODES[code]))
    losses = iter([float("inf"), 1.0])
    numbers, _ = replica.measure(0, 0, lambda: next(losses))
    assert CODES[code].decode(numbers, 0).item() in ((-1.0, 1.0) if code == "sign" else (0.0,))


def test_weight_decay_is_unbiased_on_the_grid() -> None:
    replica = begun(recipe(weight_decay=1e-5, lr=lambda step: 1.0), size=1000)
    before = replica.weights.clone()
    still = Received(np.array([0]), np.zeros((1, 1), np.int8))
    for step in range(200):
        replica.apply(step, still)
    shrunk = (replica.weights / before)[before.abs() > 0.1]
    assert float(shrunk.mean()) == pytest.approx((1 - 1e-5) ** 200, abs=2e-5)
    assert torch.equal(replica.weights, replica.grid.snap(replica.weights))


def test_the_grid_bounds_weights_and_has_no_negative_zero() -> None:
    grid = Grid.around(0.7)
    snapped = grid.snap(torch.tensor([-0.0, 0.7, 1e9, -1e9]))
    assert snapped.tolist() == [0.0, pytest.approx(0.7, abs=grid.unit), grid.limit, -grid.limit]
    assert not bool(torch.signbit(snapped[0]))
    replica = begun(recipe(lr=lambda step: 1e9))
    replica.apply(0, round_of(replica, 0, [0, 1]))
    assert float(replica.weights.abs().max()) <= replica.grid.limit
    assert NORMAL.mean() == pytest.approx(0, abs=1e-12)
    assert NORMAL.std() == pytest.approx(1, abs=1e-3)


@settings(max_examples=50, deadline=None)
@given(st.sampled_from(sorted(CODES)), st.integers(-40, 40), st.integers(0, 17), st.integers(0, 99))
def test_codes_survive_packing_and_preserve_the_derivatives(name: str, level: int, count: int, seed: int) -> None:
    code = CODES[name]
    slopes = np.random.default_rng(seed).normal(size=count) * size_of(level) * 3
    numbers = code.encode(slopes, level)
    packed = code.pack(numbers)
    assert len(packed) == -(-count * code.bits // 8)
    np.testing.assert_array_equal(code.unpack(packed, count), numbers)
    np.testing.assert_array_equal(code.clip_to_range(numbers), numbers)
    decoded = code.decode(numbers, level)
    tolerance = {"int8": 0.5, "int4": 0.5, "log8": 0.4, "sign": np.inf, "float32": 1e-5}[name]
    short = np.abs(slopes) <= 7 * size_of(level)
    assert (np.abs(decoded - slopes)[short] <= tolerance * size_of(level) * (3 if name == "log8" else 1)).all()
    assert (np.sign(decoded) * np.sign(slopes) >= 0).all()


@pytest.mark.extra
@pytest.mark.parametrize("bounded", [False, True])
def test_the_grid_grows_with_the_weights_unless_they_are_bounded(bounded: bool) -> None:
    replica = begun(recipe(lr=lambda step: 0.05, bounded=bounded), scale=0.001)
    first = replica.grid.limit
    for step in range(400):
        replica.apply(step, round_of(replica, step, [0, 3, 6]))
    largest = float(replica.weights.abs().max())
    assert largest == first if bounded else largest > 10 * first
    assert torch.equal(replica.weights, replica.grid.snap(replica.weights))


@pytest.mark.parametrize("name", ["int8", "int4"])
def test_the_scale_follows_the_derivatives(name: str) -> None:
    code = CODES[name]
    level = code.first_level(1.0)
    for factor in (1000.0, 1e-3):
        for _ in range(40):
            slopes = np.random.default_rng(0).normal(size=8) * factor
            level = code.next_level(code.encode(slopes, level), level)
        slopes = np.random.default_rng(1).normal(size=8) * factor
        assert np.abs(code.decode(code.encode(slopes, level), level) - slopes).mean() < 0.3 * factor
    assert level_of(size_of(11)) == 11


@pytest.mark.extra
def test_scales_and_steps_stay_within_bounds() -> None:
    """However long a loss is flat, and however many clients send the largest number."""
    for number in (0, 127):
        replica = begun(recipe(pool=4))
        for step in range(1200):
            replica.apply(step, Received(np.arange(2), np.full((2, 1), number, np.int8)))
        assert np.isfinite(replica.recipe.code.encode(np.ones(1), replica.level)).all()
        assert float(replica.weights.abs().max()) <= replica.grid.limit


def run_steps(replicas: list[Replica], form: LogFormat, steps: int, away: dict[int, set[int]] | None = None) -> bytes:
    """The log of a training in which every client has a replica of its own; away: {step: who is not there}."""
    log, data = form.header, b""
    for step in range(steps):
        gone = (away or {}).get(step, set())
        there = [client for client in range(len(replicas)) if client not in gone]
        sent = [replicas[client].measure(step, client, lambda client=client: bowl(replicas[client], client))[0]
                for client in there]  # fmt: skip
        received = Received(np.array(there), np.stack(sent))
        for client in there:
            replicas[client].apply(step, received)
        digest = replicas[there[0]].digest() if form.has_hash(step) else b""
        data = form.encode(Record(step, received, digest), data)
        log += data
    return log


def test_clients_that_leave_and_join_follow_the_log() -> None:
    chosen = recipe(audit_every=5, clip=3.0)
    replicas = [begun(chosen) for _ in range(8)]
    form = LogFormat(8, 1, "int8", 10)
    late = {step: {3, 6} if step < 12 else {3} for step in range(20)}
    log = run_steps(replicas, form, 20, late)
    assert len({replicas[client].digest() for client in range(8) if client not in (3, 6)}) == 1
    for client, missed in {3: 0, 6: 0}.items():
        joining = begun(chosen)
        for record in records(log):
            assert record.step >= missed
            joining.apply(record.step, record.received)
            assert record.digest in (b"", joining.digest())
        assert joining.digest() == replicas[0].digest(), f"client {client}"


@pytest.mark.parametrize("code", sorted(CODES))
def test_a_log_ends_at_a_torn_record_and_names_a_damaged_one(code: str) -> None:
    form = LogFormat(11, 2, code, 4)
    log, data, generator = form.header, b"", np.random.default_rng(0)
    starts, made = [], []
    for step in (0, 1, 2, 3, 5, 7):  # rounds 4 and 6 were skipped
        clients = np.flatnonzero(generator.random(11) < 0.7)
        numbers = CODES[code].encode(generator.normal(size=(len(clients), 2)), -20)
        digest = bytes(32) if form.has_hash(step) else b""
        made.append(Record(step, Received(clients, numbers), digest))
        data = form.encode(made[-1], data)
        starts.append(len(log))
        log += data
    found = list(records(log))
    assert [each.step for each in found] == [0, 1, 2, 3, 5, 7]
    for one, other in zip(found, made, strict=True):
        np.testing.assert_array_equal(one.received.clients, other.received.clients)
        np.testing.assert_array_equal(one.received.numbers, other.received.numbers)
        assert one.digest == other.digest
    for cut in range(starts[-1], len(log)):
        assert len(list(records(log[:cut]))) == 5
    for place in range(starts[0], starts[-1]):
        flipped = log[:place] + bytes([log[place] ^ 1 << place % 8]) + log[place + 1 :]
        whole = sum(start <= place for start in starts) - 1
        last = made[whole - 1].step if whole else None
        try:
            read = len(list(records(flipped)))
        except Damaged as error:
            message = str(error)
        else:
            # Taken for a torn end, in so short a log.
            message = f"after step {last}:" if whole and read == whole else ""
        assert (f"after step {last}:" if whole else "at its first step") in message or read == whole == 0
    with pytest.raises(Damaged, match="first line"):
        list(records(b"{}\n" + log))


ATTACKS = {
    "flip": lambda numbers, _: -numbers,
    "most": lambda numbers, _: np.full_like(numbers, 127),
    "random": lambda numbers, step: np.random.default_rng(step).integers(-127, 128, numbers.shape).astype(np.int8),
}


@pytest.mark.extra
@pytest.mark.parametrize("attack", sorted(ATTACKS))
def test_audits_find_the_byzantine_clients(attack: str) -> None:
    replica = begun(recipe(audit_every=4, clip=2.0, lr=lambda step: 0.005))
    first = bowl(replica, 0)
    for step in range(200):
        received = round_of(replica, step, list(range(8)))
        received.numbers[:2] = ATTACKS[attack](received.numbers[:2], step)
        replica.apply(step, received)
    weights = replica.trust.weights(np.arange(8))
    assert weights[:2].tolist() == [0, 0]
    assert weights[2:].sum() >= 5
    assert bowl(replica, 0) < first / 2


def test_the_sums_of_a_pool_replace_the_log() -> None:
    chosen = recipe(pool=20, samples=2)
    replica = begun(chosen)
    for step in range(30):
        replica.apply(step, round_of(replica, step, list(range(8))))
    assert replica.sums.any()
    start = torch.randn(SIZE, generator=torch.Generator().manual_seed(0)) * 0.3
    assert Replica.joined(chosen, start, replica.sums).digest() == replica.digest()


def test_clients_of_a_group_count_by_their_median() -> None:
    chosen = recipe(group=4, code=CODES["float32"])
    assert chosen.directions(0, np.arange(8))[:, 0].tolist() == [0] * 4 + [1] * 4
    slopes = np.array([[1.0], [2.0], [3.0], [1e9], [5.0], [5.0], [5.0], [-1e9]])
    shares = chosen.combine(slopes, chosen.directions(0, np.arange(8)), np.ones(8))
    assert shares == {0: 1.25, 1: 2.5}
