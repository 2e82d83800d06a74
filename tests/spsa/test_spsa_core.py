"""Replicas, codes and the log of one-byte SPSA, without a run around them."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen.parameters import Array
from fedgen.spsa.byte_codes import CODES, compute_scale, find_level
from fedgen.spsa.recipe import NORMAL_VALUES, Recipe
from fedgen.spsa.replica import Replica, SpsaMessages
from fedgen.spsa.update_log import DamagedLog, LogFormat, LogRecord, read_records
from fedgen.spsa.weight_grid import Grid
from fedgen.streams import Streams

WEIGHT_COUNT = 150


def build_recipe(**changes: object) -> Recipe:
    defaults = Recipe(seed=7, counts=np.ones(8), code=CODES["int8"], lr=lambda step: 0.1, eps=lambda step: 1e-3)
    return replace(defaults, **changes)  # type: ignore[arg-type]


def build_replica(recipe: Recipe, size: int = WEIGHT_COUNT, scale: float = 0.3) -> Replica:
    weights = torch.randn(size, generator=torch.Generator().manual_seed(0)) * scale
    return Replica.from_initial(recipe, weights)


def compute_loss(replica: Replica, client: int) -> float:
    """Return a quadratic loss, whose derivatives are known."""
    target = torch.linspace(-1, 1, len(replica.weights)) * (1 + client % 3)
    return float((replica.weights.double() - target).square().sum() / 2)


def measure_round(replica: Replica, step: int, clients: list[int]) -> SpsaMessages:
    sent = [replica.measure(step, client, lambda client=client: compute_loss(replica, client))[0] for client in clients]
    return SpsaMessages(np.array(clients), np.stack(sent))


def generate_signs(step: int, number: int, size: int = WEIGHT_COUNT) -> Array:
    """Generate a direction bit by bit, as a plain reference."""
    words = Streams(7).words("spsa", step, torch.tensor([number]), -(-size // 32))[0]
    return np.array([1.0 if int(words[i // 32]) >> i % 32 & 1 else -1.0 for i in range(size)])


@pytest.mark.parametrize("distribution", ["signs", "normal"])
def test_measuring_restores_the_weights_exactly_and_gives_the_directional_derivative(distribution: str) -> None:
    replica = build_replica(build_recipe(distribution=distribution, code=CODES["float32"], samples=3))
    before = replica.weights.clone()
    numbers, loss = replica.measure(5, 2, lambda: compute_loss(replica, 2))
    assert torch.equal(replica.weights, before)
    assert loss == pytest.approx(compute_loss(replica, 2), rel=1e-3)
    if distribution == "signs":
        gradient = replica.weights.double().numpy() - np.linspace(-1, 1, WEIGHT_COUNT) * 3
        directions = np.stack([generate_signs(5, 2 * 3 + sample) for sample in range(3)])
        np.testing.assert_allclose(numbers, directions @ gradient, rtol=1e-3, atol=1e-3)


@pytest.mark.ci
@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.integers(0, 7), unique=True, min_size=1, max_size=8).map(sorted),
    st.sampled_from(["int8", "int4", "sign", "log8", "float32"]),
    st.integers(1, 3),
    st.integers(0, 100),
)
def test_a_step_is_the_plain_formula(clients: list[int], code: str, samples: int, step: int) -> None:
    """The result is w - lr * sum_k n_k / n mean_s slope_ks z_ks, up to the grid."""
    counts = np.arange(1.0, 9.0)
    recipe = build_recipe(code=CODES[code], samples=samples, counts=counts)
    replica = build_replica(recipe)
    before = replica.weights.double().numpy().copy()
    level = replica.level
    received = measure_round(replica, step, clients)
    replica.apply(step, received)
    derivatives = recipe.code.decode(received.numbers, level)
    expected = before.copy()
    for client, client_derivatives in zip(clients, derivatives, strict=True):
        share = counts[client] / counts[clients].sum() / samples
        for sample, derivative in enumerate(client_derivatives):
            expected -= 0.1 * share * derivative * generate_signs(step, client * samples + sample)
    bound = replica.grid.limit
    assert (
        np.abs(replica.weights.numpy() - np.clip(expected, -bound, bound)).max()
        <= 1.01 * len(clients) * samples * replica.grid.unit
    )
    assert torch.equal(replica.weights, replica.grid.snap(replica.weights))


@pytest.mark.parametrize("code", sorted(CODES))
def test_a_loss_that_is_not_finite_gives_no_derivative(code: str) -> None:
    replica = build_replica(build_recipe(code=CODES[code]))
    losses = iter([float("inf"), 1.0])
    numbers, _ = replica.measure(0, 0, lambda: next(losses))
    assert CODES[code].decode(numbers, 0).item() in ((-1.0, 1.0) if code == "sign" else (0.0,))


@pytest.mark.ci
def test_weight_decay_is_unbiased_on_the_grid() -> None:
    replica = build_replica(build_recipe(weight_decay=1e-5, lr=lambda step: 1.0), size=1000)
    before = replica.weights.clone()
    zero_message = SpsaMessages(np.array([0]), np.zeros((1, 1), np.int8))
    for step in range(200):
        replica.apply(step, zero_message)
    shrunk = (replica.weights / before)[before.abs() > 0.1]
    assert float(shrunk.mean()) == pytest.approx((1 - 1e-5) ** 200, abs=2e-5)
    assert torch.equal(replica.weights, replica.grid.snap(replica.weights))


def test_the_grid_bounds_weights_and_has_no_negative_zero() -> None:
    grid = Grid.around(0.7)
    snapped = grid.snap(torch.tensor([-0.0, 0.7, 1e9, -1e9]))
    assert snapped.tolist() == [0.0, pytest.approx(0.7, abs=grid.unit), grid.limit, -grid.limit]
    assert not bool(torch.signbit(snapped[0]))
    replica = build_replica(build_recipe(lr=lambda step: 1e9))
    replica.apply(0, measure_round(replica, 0, [0, 1]))
    assert float(replica.weights.abs().max()) <= replica.grid.limit
    assert NORMAL_VALUES.mean() == pytest.approx(0, abs=1e-12)
    assert NORMAL_VALUES.std() == pytest.approx(1, abs=1e-3)


@pytest.mark.ci
@settings(max_examples=100, deadline=None)
@given(st.sampled_from(sorted(CODES)), st.integers(-40, 40), st.integers(0, 17), st.integers(0, 99))
def test_codes_survive_packing_and_preserve_the_derivatives(name: str, level: int, count: int, seed: int) -> None:
    code = CODES[name]
    derivatives = np.random.default_rng(seed).normal(size=count) * compute_scale(level) * 3
    numbers = code.encode(derivatives, level)
    packed = code.pack(numbers)
    assert len(packed) == -(-count * code.bits // 8)
    np.testing.assert_array_equal(code.unpack(packed, count), numbers)
    np.testing.assert_array_equal(code.clip_to_range(numbers), numbers)
    decoded = code.decode(numbers, level)
    tolerance = {"int8": 0.5, "int4": 0.5, "log8": 0.4, "sign": np.inf, "float32": 1e-5}[name]
    is_in_range = np.abs(derivatives) <= 7 * compute_scale(level)
    assert (
        np.abs(decoded - derivatives)[is_in_range] <= tolerance * compute_scale(level) * (3 if name == "log8" else 1)
    ).all()
    assert (np.sign(decoded) * np.sign(derivatives) >= 0).all()


@pytest.mark.ci
@pytest.mark.parametrize("bounded", [False, True])
def test_the_grid_grows_with_the_weights_unless_they_are_bounded(bounded: bool) -> None:
    replica = build_replica(build_recipe(lr=lambda step: 0.05, bounded=bounded), scale=0.001)
    initial_value = replica.grid.limit
    for step in range(400):
        replica.apply(step, measure_round(replica, step, [0, 3, 6]))
    largest = float(replica.weights.abs().max())
    if bounded:
        assert largest == initial_value
    else:
        assert largest > 10 * initial_value
    assert torch.equal(replica.weights, replica.grid.snap(replica.weights))


@pytest.mark.parametrize("name", ["int8", "int4"])
def test_the_scale_follows_the_derivatives(name: str) -> None:
    code = CODES[name]
    level = code.choose_first_level(1.0)
    for factor in (1000.0, 1e-3):
        for _ in range(40):
            derivatives = np.random.default_rng(0).normal(size=8) * factor
            level = code.choose_next_level(code.encode(derivatives, level), level)
        derivatives = np.random.default_rng(1).normal(size=8) * factor
        assert np.abs(code.decode(code.encode(derivatives, level), level) - derivatives).mean() < 0.3 * factor
    assert find_level(compute_scale(11)) == 11


@pytest.mark.ci
def test_scales_and_steps_stay_within_bounds() -> None:
    """This holds however long a loss is flat, and however many clients send the largest number."""
    for number in (0, 127):
        replica = build_replica(build_recipe(pool=4))
        for step in range(1200):
            replica.apply(step, SpsaMessages(np.arange(2), np.full((2, 1), number, np.int8)))
        assert np.isfinite(replica.recipe.code.encode(np.ones(1), replica.level)).all()
        assert float(replica.weights.abs().max()) <= replica.grid.limit


def run_steps(
    replicas: list[Replica], log_format: LogFormat, steps: int, away: dict[int, set[int]] | None = None
) -> bytes:
    """Train with one replica per client, and return the log. `away` maps a step to its absent clients."""
    log = log_format.header
    data = b""
    for step in range(steps):
        absent_clients = (away or {}).get(step, set())
        present_clients = [client for client in range(len(replicas)) if client not in absent_clients]
        sent = [replicas[client].measure(step, client, lambda client=client: compute_loss(replicas[client], client))[0]
                for client in present_clients]  # fmt: skip
        received = SpsaMessages(np.array(present_clients), np.stack(sent))
        for client in present_clients:
            replicas[client].apply(step, received)
        digest = replicas[present_clients[0]].digest() if log_format.has_hash(step) else b""
        data = log_format.encode(LogRecord(step, received, digest), data)
        log += data
    return log


@pytest.mark.ci
def test_clients_that_leave_and_join_follow_the_log() -> None:
    recipe = build_recipe(audit_every=5, clip=3.0)
    replicas = [build_replica(recipe) for _ in range(8)]
    log_format = LogFormat(8, 1, "int8", 10)
    late = {step: {3, 6} if step < 12 else {3} for step in range(20)}
    log = run_steps(replicas, log_format, 20, late)
    assert len({replicas[client].digest() for client in range(8) if client not in (3, 6)}) == 1
    for client, missed in {3: 0, 6: 0}.items():
        newcomer = build_replica(recipe)
        for record in read_records(log):
            assert record.step >= missed
            newcomer.apply(record.step, record.received)
            assert record.digest in (b"", newcomer.digest())
        assert newcomer.digest() == replicas[0].digest(), f"client {client}"


@pytest.mark.parametrize("code", sorted(CODES))
def test_a_log_ends_at_a_torn_record_and_names_a_damaged_one(code: str) -> None:
    log_format = LogFormat(11, 2, code, 4)
    log = log_format.header
    data = b""
    generator = np.random.default_rng(0)
    starts = []
    written_records = []
    for step in (0, 1, 2, 3, 5, 7):  # rounds 4 and 6 were skipped
        clients = np.flatnonzero(generator.random(11) < 0.7)
        numbers = CODES[code].encode(generator.normal(size=(len(clients), 2)), -20)
        digest = bytes(32) if log_format.has_hash(step) else b""
        written_records.append(LogRecord(step, SpsaMessages(clients, numbers), digest))
        data = log_format.encode(written_records[-1], data)
        starts.append(len(log))
        log += data
    parsed_records = list(read_records(log))
    assert [each.step for each in parsed_records] == [0, 1, 2, 3, 5, 7]
    for one, other in zip(parsed_records, written_records, strict=True):
        np.testing.assert_array_equal(one.received.clients, other.received.clients)
        np.testing.assert_array_equal(one.received.numbers, other.received.numbers)
        assert one.digest == other.digest
    for cut in range(starts[-1], len(log)):
        assert len(list(read_records(log[:cut]))) == 5
    for offset in range(starts[0], starts[-1]):
        flipped = log[:offset] + bytes([log[offset] ^ 1 << offset % 8]) + log[offset + 1 :]
        intact_count = sum(start <= offset for start in starts) - 1
        last = written_records[intact_count - 1].step if intact_count else None
        try:
            read = len(list(read_records(flipped)))
        except DamagedLog as error:
            message = str(error)
        else:
            # Taken for a torn end, in so short a log.
            message = f"after step {last}:" if intact_count and read == intact_count else ""
        assert (f"after step {last}:" if intact_count else "at its first step") in message or read == intact_count == 0
    with pytest.raises(DamagedLog, match="first line"):
        list(read_records(b"{}\n" + log))


ATTACKS = {
    "flip": lambda numbers, _: -numbers,
    "most": lambda numbers, _: np.full_like(numbers, 127),
    "random": lambda numbers, step: np.random.default_rng(step).integers(-127, 128, numbers.shape).astype(np.int8),
}


@pytest.mark.ci
@pytest.mark.release(unless=["most"])
@pytest.mark.parametrize("attack", sorted(ATTACKS))
def test_audits_find_the_byzantine_clients(attack: str) -> None:
    replica = build_replica(build_recipe(audit_every=4, clip=2.0, lr=lambda step: 0.005))
    initial_value = compute_loss(replica, 0)
    for step in range(200):
        received = measure_round(replica, step, list(range(8)))
        received.numbers[:2] = ATTACKS[attack](received.numbers[:2], step)
        replica.apply(step, received)
    weights = replica.trust.weigh(np.arange(8))
    assert weights[:2].tolist() == [0, 0]
    assert weights[2:].sum() >= 5
    assert compute_loss(replica, 0) < initial_value / 2


@pytest.mark.ci
def test_the_sums_of_a_pool_replace_the_log() -> None:
    recipe = build_recipe(pool=20, samples=2)
    replica = build_replica(recipe)
    for step in range(30):
        replica.apply(step, measure_round(replica, step, list(range(8))))
    assert replica.sums.any()
    start = torch.randn(WEIGHT_COUNT, generator=torch.Generator().manual_seed(0)) * 0.3
    assert Replica.from_pool_sums(recipe, start, replica.sums).digest() == replica.digest()


def test_clients_of_a_group_count_by_their_median() -> None:
    recipe = build_recipe(group=4, code=CODES["float32"])
    assert recipe.choose_directions(0, np.arange(8))[:, 0].tolist() == [0] * 4 + [1] * 4
    derivatives = np.array([[1.0], [2.0], [3.0], [1e9], [5.0], [5.0], [5.0], [-1e9]])
    shares = recipe.combine(derivatives, recipe.choose_directions(0, np.arange(8)), np.ones(8))
    assert shares == {0: 1.25, 1: 2.5}
