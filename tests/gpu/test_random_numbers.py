"""A GPU draws large random arrays itself, with the bits of the host."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from on_gpus import counts_by_round, custom, needs_emulator
from torch.utils.data import TensorDataset
from training_tasks import COUNTS, block_of

from fedgen import streams
from fedgen.contracts import Samples
from fedgen.network.compression.base import Coding, pack, pack_tensor, unpack_tensor
from fedgen.network.compression.sparse import RandomK
from fedgen.parameters import Layout
from fedgen.streams import Streams
from fedgen.training import batches
from fedgen.training.loader import client_batches, places_of

GPU = torch.device("cuda", 0)
WORDS = st.integers(0, 2**32 - 1)


@pytest.fixture(autouse=True, scope="module")
def deterministic():
    before = torch.are_deterministic_algorithms_enabled()
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(before)


@pytest.mark.ci
@given(st.integers(0, 2**64 - 1), st.integers(-5, 2**31 - 1), st.lists(WORDS, min_size=1, max_size=3), WORDS)
@example(2**64 - 1, -1, [2**32 - 1, 0], 2**32 - 1)
def test_words_and_uniform_numbers_are_those_of_the_host(seed, round, clients, first):
    host, arguments = Streams(seed), (round, torch.tensor(clients), 37, first)
    words = host.on(GPU).device_words(["a", "b"], *arguments).cpu()
    assert np.array_equal(words, np.stack([host.words(purpose, *arguments) for purpose in "ab"], axis=1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streams, "MIN_DEVICE_WORDS", 1)
        patch.setattr(streams, "MAX_DEVICE_WORDS", 30)
        assert torch.equal(host.on(GPU).uniform("a", *arguments).cpu(), host.uniform("a", *arguments))


@pytest.mark.ci
@pytest.mark.parametrize("size", [5, streams.MIN_DEVICE_WORDS])
@pytest.mark.parametrize("draw", [Streams.uniform, Streams.normal])
def test_draws_of_any_size_are_on_the_device(draw, size):
    drawn = draw(Streams(3, GPU), "a", 2, torch.tensor([4, 1]), size)
    assert drawn.device == GPU
    assert torch.equal(drawn.cpu(), draw(Streams(3), "a", 2, torch.tensor([4, 1]), size))


@pytest.mark.ci
@given(COUNTS, st.integers(1, 6), st.sampled_from([(3, None), (None, 1), (None, 7)]), st.booleans())
@example([5000, 3, 4000], 2000, (2, None), False)  # some keys are equal
def test_shuffles_are_those_of_the_host(counts, batch_size, length, drop_last):
    block = block_of(counts)
    on_gpu = replace(block, samples=Samples.of(block.x.to(GPU), block.y.to(GPU)))
    arguments = batch_size, *length, min(2, batch_size), drop_last
    expected = batches.draw_batches(block, *arguments)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batches, "MIN_DEVICE_SHUFFLE", 1)
        patch.setattr(batches, "MAX_DEVICE_WORDS", 40)
        drawn = batches.draw_batches(on_gpu, *arguments)
    assert drawn.whole or drawn.table.device == GPU
    assert np.array_equal(drawn.index, expected.index)
    order = np.arange(len(counts))[::-1].copy()
    assert torch.equal(places_of(on_gpu.samples, drawn, order).cpu(), places_of(block.samples, expected, order))
    found, wanted = client_batches(on_gpu.samples, drawn, 0), client_batches(block.samples, expected, 0)
    assert [x.tolist() for x, _ in found] == [x.tolist() for x, _ in wanted]


@pytest.mark.ci
@pytest.mark.parametrize("bits", [2, 3, 4, 8, 9, 16])
@pytest.mark.parametrize("count", [1, 8, 203])
def test_bits_are_packed_as_on_the_host(bits, count):
    integers = torch.randint(2**bits, (count,), dtype=torch.uint8 if bits <= 8 else torch.int32)
    integers[0] = 2**bits - 1
    message = pack_tensor(integers.to(GPU), bits)
    assert message == pack(integers.numpy(), bits)
    assert torch.equal(unpack_tensor(message, count, bits, GPU).cpu(), integers)


@pytest.mark.ci
def test_random_k_sends_the_coordinates_of_the_host():
    update = torch.randn(streams.MIN_DEVICE_WORDS)
    host = Coding(Layout({"w": update.shape}), 1, 2, Streams(3))
    gpu = replace(host, device=GPU)
    message = RandomK().encode(update.to(GPU), gpu)
    assert message == RandomK().encode(update, host)
    assert torch.equal(RandomK().decode(message, gpu).cpu(), RandomK().decode(message, host))


WIDE = {"model": {"name": "mlp", "hidden": [20_000]}}  # 220,000 weights
MANY = TensorDataset(torch.rand(4000, 8), torch.arange(4000) % 2)


@pytest.mark.ci
@needs_emulator
@pytest.mark.usefixtures("one_gpu")
@pytest.mark.parametrize(
    ("tables", "message_bytes"),
    [
        (WIDE | {"byzantine": {"clients": 1, "attack": "uniform"}}, 0),
        (WIDE | {"training": {"compression": "qsgd"}}, 112_000),
        (WIDE | {"training": {"compression": "random_k"}}, 88_000),
        ({"data": {"train": {"a": MANY, "b": MANY}}, "training": {"epochs": 10, "batch_size": 2000}}, 0),
    ],
    ids=["uniform", "qsgd", "random_k", "epochs"],
)
def test_a_round_copies_no_random_numbers(tables, message_bytes, tmp_path):
    experiment = custom(**tables, federation={"rounds": 3, "evaluate_every": 9}, runtime={"checkpoint_every": 9})
    [counts] = counts_by_round(experiment, tmp_path)
    assert max(counts["bytes_in"], counts["bytes_out"]) < 2 * message_bytes + 80_000
