"""Every compressor equals a plain implementation of its paper, and its messages have the stated length."""

from dataclasses import replace
from math import ceil, floor, log2, sqrt

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from fedgen import registry
from fedgen.network.compression.base import Coding, Compressor, pack, unpack
from fedgen.network.compression.channel import Channel
from fedgen.network.compression.low_rank import PowerSgd
from fedgen.network.compression.quantised import Qsgd, Sign
from fedgen.network.compression.sparse import RandomK, TopK
from fedgen.parameters import Layout
from fedgen.streams import Streams
from fedgen.wire import Malformed

LAYOUT = Layout({"conv": (6, 2, 3, 3), "bias": (6,), "linear": (10, 20), "thin": (2, 3)})
CODING = Coding(LAYOUT, 3, 5, Streams(1))


def vector(size: int = LAYOUT.size, seed: int = 0) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def flat(size: int) -> Coding:
    return replace(CODING, layout=Layout({"w": (size,)}))


def passed(compressor: Compressor, update: Tensor, coding: Coding = CODING) -> tuple[Tensor, int]:
    message = compressor.encode(update, coding)
    return compressor.decode(message, coding), len(message)


@pytest.mark.ci
@given(st.integers(1, 40), st.data())
@settings(max_examples=100)
def test_integers_survive_packing(bits: int, data: st.DataObject) -> None:
    values = data.draw(st.lists(st.integers(0, 2**bits - 1), min_size=1, max_size=30))
    message = pack(np.array(values), bits)
    assert len(message) == ceil(len(values) * bits / 8)
    assert unpack(message, len(values), bits).tolist() == values


@pytest.mark.parametrize("bits", range(1, 11))
def test_packed_integers_follow_each_other_from_the_lowest_bit(bits: int) -> None:
    for count in (0, 1, 7, 8, 9, 50):
        for values in (np.random.default_rng(count).integers(2**bits, size=count), np.full(count, 2**bits - 1)):
            number = sum(value << place * bits for place, value in enumerate(values.tolist()))
            assert pack(values, bits) == number.to_bytes(ceil(count * bits / 8), "little")
            assert unpack(pack(values, bits), count, bits).tolist() == values.tolist()


@pytest.mark.ci
@given(st.integers(1, 300), st.floats(0.001, 1), st.booleans())
@settings(max_examples=100)
def test_top_k_keeps_the_largest_coordinates_and_counts_their_indices(size: int, fraction: float, ties: bool) -> None:
    update = vector(size).round() if ties else vector(size)
    k = max(1, floor(fraction * size + 0.5))
    chosen = sorted(range(size), key=lambda index: -abs(float(update[index])))[:k]
    decoded, length = passed(TopK(fraction=fraction), update, flat(size))
    assert decoded.tolist() == [value if index in chosen else 0 for index, value in enumerate(update.tolist())]
    assert length == 4 * k + ceil(min(k * max(1, ceil(log2(size))), size) / 8)


def test_random_k_keeps_k_coordinates_and_scales_them_without_feedback() -> None:
    update = vector()
    decoded, length = passed(RandomK(fraction=0.25), update, replace(CODING, feedback=True))
    chosen = decoded != 0
    assert (int(chosen.sum()), length) == (80, 320)
    assert torch.equal(decoded, update * chosen)
    assert torch.equal(passed(RandomK(fraction=0.25), update)[0], 4 * decoded)


@pytest.mark.ci
@given(st.integers(1, 100), st.sampled_from([1, 2, 7, 127, 300]), st.integers(1, 64), st.booleans())
@settings(max_examples=100)
def test_qsgd_rounds_stochastically(size: int, levels: int, bucket: int, feedback: bool) -> None:
    update, coding = vector(size), replace(flat(size), feedback=feedback)
    values, uniform, expected = update.tolist(), coding.uniform(size).tolist(), []
    width = min(bucket, size)
    tau = 1 + min(width / levels**2, sqrt(width) / levels) if feedback else 1
    for index, value in enumerate(values):
        first = index - index % bucket
        norm = sqrt(sum(each**2 for each in values[first : first + bucket]))
        lower = floor(abs(value) / norm * levels)
        level = lower + (1 - uniform[index] <= abs(value) / norm * levels - lower)
        expected.append(norm * np.sign(value) * level / levels / tau)
    decoded, length = passed(Qsgd(levels=levels, bucket=bucket), update, coding)
    assert decoded.tolist() == pytest.approx(expected, rel=1e-5)
    assert length == 4 * ceil(size / bucket) + ceil(size * ceil(log2(2 * levels + 1)) / 8)


@pytest.mark.ci
@pytest.mark.parametrize("compressor", [Qsgd(levels=1, bucket=8), RandomK(fraction=0.5)], ids=str)
def test_the_random_compressors_are_unbiased(compressor: Compressor) -> None:
    update = vector(8)
    draws = torch.stack([passed(compressor, update, replace(flat(8), round=round))[0] for round in range(1000)])
    assert ((draws.mean(0) - update).abs() < 4 * draws.std(0) / sqrt(1000)).all()


def test_sign_sends_one_bit_and_the_mean_magnitude_of_each_tensor() -> None:
    update = vector()
    decoded, length = passed(Sign(), update)
    expected = [part.norm(p=1) / len(part) * part.sign() for part in update.split(LAYOUT.sizes)]
    torch.testing.assert_close(decoded, torch.cat(expected))
    assert length == 4 * 4 + 320 // 8


def test_power_sgd_takes_one_warm_started_power_step_per_round() -> None:
    compressor, coding = PowerSgd(rank=2), CODING
    right = {
        name: replace(coding, purpose=f"compression.{name}").normal(2 * n).view(n, 2)
        for name, n in (("conv", 18), ("linear", 20))
    }
    for round in range(3):
        update = vector(seed=round)
        expected = LAYOUT.view(update.clone())
        for name in right:
            matrix = expected[name].flatten(1)
            first, second = (matrix @ right[name]).T
            first = first / first.norm()
            second = second - (second @ first) * first
            left = torch.stack([first, second / second.norm()], dim=1)
            right[name] = matrix.T @ left
            expected[name] = (left @ right[name].T).view_as(expected[name])
        message = compressor.encode(update, coding)
        torch.testing.assert_close(compressor.decode(message, CODING), LAYOUT.flatten(expected), atol=1e-4, rtol=1e-4)
        assert len(message) == 4 * (2 * (6 + 18) + 6 + 2 * (10 + 20) + 6)
        coding = replace(coding, memory=compressor.remember(message, coding))


@pytest.mark.parametrize("name", registry.members("compression"))
def test_zeros_stay_zeros_and_the_error_is_smaller_than_the_update(name: str) -> None:
    compressor, coding = registry.build("compression", name, {}), replace(CODING, feedback=True)
    assert not passed(compressor, torch.zeros(LAYOUT.size), coding)[0].any()
    assert (passed(compressor, vector(), coding)[0] - vector()).norm() < vector().norm()
    for wrong in (compressor.encode(vector(), coding)[:-1], compressor.encode(vector(), coding) + b"\0"):
        with pytest.raises(Malformed, match="bytes, expected"):
            compressor.decode(wrong, coding)


def test_an_index_or_a_level_out_of_range_is_malformed() -> None:
    with pytest.raises(Malformed, match="indices below 320"):
        TopK().decode(b"\xff" * len(TopK().encode(vector(), CODING)), CODING)
    with pytest.raises(Malformed, match="level above 7"):
        Qsgd().decode(b"\xff" * len(Qsgd().encode(vector(), CODING)), CODING)


@pytest.mark.parametrize("name", registry.members("compression"))
def test_a_channel_sends_statistics_whole_and_hides_no_overflow(name: str) -> None:
    model = replace(LAYOUT.extended(running_mean=(3,)), statistics=frozenset({"running_mean"}))
    sent = model.extended(control=(LAYOUT.size,))
    compressor = registry.build("compression", name, {})
    channel = Channel(compressor, sent, model, Streams(1), feedback=True)
    rows = vector(3 * sent.size).view(3, -1)
    rows[1, 7], rows[2] = torch.nan, 3e38
    received = channel.send(rows, torch.arange(3), 0)
    assert torch.equal(received.rows[0, model.statistics_slice], rows[0, model.statistics_slice])
    assert received.rows[1].isnan().all()
    assert not received.rows[2].norm() < 1e30
    length = 4 + 12 + 4 + 2 * passed(compressor, vector())[1]
    assert received.sizes == dict.fromkeys(range(3), length)
    assert channel.typical_bytes() == length
