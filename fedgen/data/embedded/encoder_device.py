"""The device of frozen encoders while a data set is loaded: the GPU, if the experiment trains on one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import TypeVar

import torch
from torch import Tensor

from fedgen.machine.cores import on_all_cores
from fedgen.machine.device import (
    HOST,
    chosen_gpu,
    device_name,
    device_of,
    gpu_errors,
    gpus,
    has_gpu,
    on_host,
    release_gpu_memory,
)
from fedgen.machine.process import deterministic_if_possible

Batch = TypeVar("Batch")

_LABEL: ContextVar[str] = ContextVar("label", default="")


@contextmanager
def encoding_for(device: str, precision: str) -> Iterator[None]:
    """Set the device and precision of the encoders of data sets that are loaded in this context."""
    on_gpu = device_name(device) != "cpu"
    if has_gpu(device) and chosen_gpu(device) is not None:
        device_of(device)
    token = _LABEL.set("" if not on_gpu else "cuda tf32" if precision == "tf32" else "cuda")
    try:
        yield
    finally:
        _LABEL.reset(token)
        if on_gpu and gpus():
            release_gpu_memory()


def device_label() -> str:
    """Return the cache label that separates GPU embeddings, whose last bits differ, from CPU embeddings ("")."""
    return _LABEL.get()


def encoder_device() -> torch.device:
    """Return the encoders' device, which is the CPU on a machine without a GPU, such as the head of a cluster."""
    return device_of("cuda") if device_label() and gpus() else HOST


def encoded_batches(
    encode: Callable[[Batch], Tensor], batches: Sequence[Batch], in_threads: bool = True
) -> Iterator[Tensor]:
    """Yield encode(batch) for each batch, in order and on the host, computed on the GPU or on all cores.

    Custom code is not called `in_threads`, as it may keep its features in an attribute or draw random numbers.
    """
    if encoder_device() == HOST:
        yield from on_all_cores(encode, batches) if in_threads else map(encode, batches)
        return
    for batch in batches:
        with gpu_errors():
            embeddings = on_host(deterministic_if_possible(partial(encode, batch)))
        yield embeddings
