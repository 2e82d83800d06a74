"""Tells a listener that a GPU has run out of memory, before any code can adapt to that.

fedgen, cuDNN and the user's code may all answer such an error by computing differently, which can change a result.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

import torch

_LISTENERS: list[Callable[[], None]] = []
"""A global, because the backward pass has threads of its own."""


@contextmanager
def on_gpu_shortage(listener: Callable[[], None]) -> Iterator[None]:
    """Call the listener whenever this process lacks GPU memory inside the block."""
    _observe_allocator()
    _LISTENERS.append(listener)
    try:
        yield
    finally:
        _LISTENERS.remove(listener)


def report_gpu_shortage() -> None:
    for listener in _LISTENERS:
        listener()


@cache
def _observe_allocator() -> None:
    """Let torch's allocator report its failures, without starting CUDA, after which this process could not fork."""

    def attach() -> None:
        if torch.cuda.get_allocator_backend() == "native":  # the others raise an error
            torch._C._cuda_attach_out_of_memory_observer(lambda *_: report_gpu_shortage())  # type: ignore[attr-defined]

    torch.cuda._lazy_call(attach)
