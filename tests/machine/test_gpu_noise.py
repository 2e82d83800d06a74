"""Noise is drawn on the GPU, and secret noise has the distribution that it has on the host."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from hypothesis import given
from hypothesis import strategies as st
from pretended import GPU, PretendedGpu
from scipy.stats import kstest
from tracer import Tracer

from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.machine import chacha, exact_noise
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import DeviceNoise, drawing_on_host
from fedgen.settings.experiment import Experiment


@given(st.binary(min_size=32, max_size=32), st.integers(1, 70))
def test_the_key_stream_is_that_of_openssl(key: bytes, blocks: int) -> None:
    expected = Cipher(algorithms.ChaCha20(key, bytes(16)), None).encryptor().update(bytes(64 * blocks))
    assert chacha.key_stream(key, blocks, HOST).numpy().tobytes() == expected


def test_a_gpu_with_another_key_stream_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    right = chacha.key_stream
    monkeypatch.setattr(chacha, "key_stream", lambda key, blocks, device: right(key, blocks, device) + (device != HOST))
    chacha._check.cache_clear()
    with PretendedGpu(), pytest.raises(FedgenError, match="ChaCha20"):
        chacha.secret_words(8, GPU)


@pytest.mark.parametrize("deviation", [0.01, 0.4, 5.5, 127.9, 4096.5, 2.0**28, 1.999 * 2.0**28, 2.0**40])
@pytest.mark.parametrize("rounding", [1.0, 1 - 2.0**-52, 1 + 2.0**-52])
def test_the_same_random_words_give_the_same_noise_as_on_the_host(
    deviation: float, rounding: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So the tests of the exact distribution in test_exact_noise.py hold for a GPU. Words include the extremes, and
    the GPU's exp may differ in the last bit."""
    monkeypatch.setattr(torch, "exp", lambda x: torch.where(x == 0, 1.0, x.exp() * rounding))
    bits, ends, _ = exact_noise._cells(deviation)
    edges = np.concatenate([ends << np.uint64(bits), (ends << np.uint64(bits)) - np.uint64(1)])

    def source() -> Callable[[int], Any]:
        random = np.random.default_rng(0)

        def words(count: int) -> Any:
            drawn = random.integers(0, 2**64, count, np.uint64)
            special = np.concatenate([np.array([0, 2**63 - 1, 2**63, 2**64 - 1], np.uint64), edges])
            return np.where(random.random(count) < 0.2, random.choice(special, count), drawn)

        return words

    for_gpu = source()
    monkeypatch.setattr(exact_noise, "system_words", source())
    monkeypatch.setattr(
        exact_noise, "secret_words", lambda count, device: torch.from_numpy(for_gpu(count).view(np.int64)).to(device)
    )
    with PretendedGpu():
        numbers = exact_noise.discrete_normal_on(GPU, deviation, 20_000).cpu().numpy()
    np.testing.assert_array_equal(numbers, exact_noise.discrete_normal(deviation, 20_000))


@pytest.mark.ci
def test_secret_noise_of_a_gpu_is_normal_and_ignores_all_seeds() -> None:
    def drawn() -> torch.Tensor:
        with torch.random.fork_rng():
            torch.manual_seed(0)
            return exact_noise.add_noise(torch.zeros(20_000, device=GPU), 3.0).cpu()

    with PretendedGpu():
        one, other = drawn(), drawn()
    assert kstest(one.numpy() / 3.0 / exact_noise.MORE, "norm").pvalue > 1e-6
    assert abs(float((one * other).mean())) < 0.5


def test_comparisons_can_draw_on_the_host() -> None:
    with Tracer() as tracer, tracer.counting() as counts, drawing_on_host():
        assert DeviceNoise(1, GPU).normal(5).tolist() == DeviceNoise(1).normal(5).tolist()
    assert counts.uploaded == 20


GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 256}
CASES: dict[str, dict[str, Any]] = {
    "gan": {"model": GAN},
    "secret": {"model": {"name": "mlp", "hidden": [500]}, "privacy": {"epsilon": 5.0, "unit": "sample"}},
    "repeatable": {"model": GAN, "privacy": {"epsilon": 5.0, "unit": "sample", "noise": "repeatable"}},
}


@pytest.mark.ci
@pytest.mark.parametrize("case", CASES)
def test_a_step_uploads_no_noise(case: str, tiny: Callable[..., Experiment]) -> None:
    """Only indices of samples and, for secret noise, a key and two small tables."""
    training = {"device": "cuda", "method": "fedsyn" if CASES[case]["model"] is GAN else "sgd"}
    with Tracer() as tracer:
        federation = Federation(tiny(**CASES[case], training=training))
        block = federation.block(torch.arange(2), federation.learner.model.initial(federation.streams, 0), {}, 0)
        with tracer.counting() as counts:
            federation.learner.trainer.train(block)
    assert counts.uploaded < (30_000 if case == "secret" else 1_000), counts.where("uploaded")
