"""Seeds and restores torch's global random generator under a lock, and provides the system's entropy."""

import hashlib
import itertools
import random
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import RLock

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from fedgen.machine.device import HOST

_GENERATOR = RLock()
"""The lock on torch's global generator, which all threads share."""


@contextmanager
def isolated_rng() -> Iterator[None]:
    """Lock torch's global generator, and restore its state on exit."""
    with _GENERATOR, torch.random.fork_rng(devices=range(torch.cuda.device_count()) if _with_gpus() else []):
        yield


def seed_rng(seed: int) -> None:
    """Seed the host and the GPUs in use. torch.manual_seed would also queue a call for every absent device."""
    torch.default_generator.manual_seed(seed)
    if _with_gpus():
        torch.cuda.manual_seed_all(seed)


def generator_state(device: torch.device) -> bytes:
    """Return the state of the global generators from which code on this device may draw, to notice a draw."""
    states = [torch.get_rng_state(), *([torch.cuda.get_rng_state(device)] if device.type == "cuda" else [])]
    return b"".join(state.numpy().tobytes() for state in states)


@contextmanager
def own_global_generators() -> Iterator[None]:
    """Like `isolated_rng`, and also restore the global generators of NumPy and Python afterwards."""
    with isolated_rng():
        states = np.random.get_state(), random.getstate()
        try:
            yield
        finally:
            np.random.set_state(states[0])
            random.setstate(states[1])


def seed_global_generators(seed: int) -> None:
    """Seed torch, NumPy and Python for a user's code. They use one algorithm, so each gets another seed."""
    low, high = seed & 0xFFFFFFFF, seed >> 32
    seed_rng(torch_seed(seed))
    np.random.seed((low + high + 0x9E3779B9) & 0xFFFFFFFF)
    random.seed(seed)


def torch_seed(seed: int) -> int:
    """Return the seed that `seed_global_generators` gives to torch."""
    return (seed & 0xFFFFFFFF) ^ (seed >> 32)


def _with_gpus() -> bool:
    return bool(torch.cuda.is_initialized())


@contextmanager
def evaluating(module: nn.Module) -> Iterator[None]:
    """Switch a module to evaluation mode, and restore each submodule's mode on exit."""
    modes = {part: part.training for part in module.modules()}
    module.eval()
    try:
        yield
    finally:
        if modes[module]:
            module.train()  # which undoes what a custom `eval` has done, such as merging an adapter
        for part, training in modes.items():
            part.training = training


_ON_HOST: ContextVar[bool] = ContextVar("on_host", default=False)


@contextmanager
def drawing_on_host() -> Iterator[None]:
    """Make `DeviceNoise` draw the CPU's numbers on a GPU too, so that results can be compared."""
    with _ON_HOST.set(True):
        yield


class DeviceNoise:
    """Seeded, non-secret random numbers on a device. Those of a GPU differ from the CPU's."""

    def __init__(self, seed: int, device: torch.device = HOST) -> None:
        self._device = device
        self._source = HOST if _ON_HOST.get() else device
        self._generator = _generator_of(self._source).manual_seed(seed)

    def normal(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self._generator, device=self._source).to(self._device)

    def uniform(self, *shape: int) -> Tensor:
        return torch.rand(shape, generator=self._generator, device=self._source).to(self._device)


_generator_of = torch.Generator
"""The mock GPU of the tests replaces it."""


Words64 = NDArray[np.uint64]


_SHARED_SEEDS: ContextVar[Iterator[bytes] | None] = ContextVar("shared_seeds", default=None)


@contextmanager
def shared_secret(key: bytes | None) -> Iterator[None]:
    """Let `secret_bytes` expand a key, so that copies of the server draw the same noise. None restores the entropy.

    The key must be secret, and must never be used again.
    """
    seeds = None if key is None else (key + draw.to_bytes(8, "little") for draw in itertools.count())
    with _SHARED_SEEDS.set(seeds):
        yield


def secret_bytes(count: int) -> bytes:
    """Return unpredictable bytes: from the system's entropy, or SHAKE-256 of the `shared_secret` and a counter."""
    seeds = _SHARED_SEEDS.get()
    return secrets.token_bytes(count) if seeds is None else hashlib.shake_256(next(seeds)).digest(count)


def system_words(count: int) -> Words64:
    return np.frombuffer(secret_bytes(8 * count), np.uint64)


def system_uniform(*shape: int) -> Tensor:
    """Return float64[shape] in (0, 1) from the system's entropy, with 52 random bits each."""
    bits = system_words(int(np.prod(shape))) >> np.uint64(12)
    return torch.from_numpy((bits + 0.5) / 2.0**52).view(*shape)  # one bit more would round to 1, and infinity
