"""Keeps trials away from `torch.compile`, which compiles a function only eight times, and remembers its failures."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from threading import Lock

import torch
from torch import nn

_WAITING_BLOCK: ContextVar[ExitStack | None] = ContextVar("waiting_block", default=None)
"""The innermost block of `without_compilation`, if torch's compiler has not been imported yet."""


class _EagerStance:
    """Keeps torch's stance at "force_eager" while any thread needs that, as the process has only one stance."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._users = 0
        self._restore = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                self._restore.enter_context(torch.compiler.set_stance("force_eager"))
            self._users += 1

    def __exit__(self, *exception: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._restore.close()


_EAGER_STANCE = _EagerStance()


@contextmanager
def without_compilation() -> Iterator[None]:
    """Run compiled code eagerly. The compiler is not imported for this, as that takes seconds."""
    with ExitStack() as block:
        block.enter_context(_WAITING_BLOCK.set(block))
        notice_compiler()
        yield


def notice_compiler() -> None:
    """Apply `without_compilation` if the user's code has imported the compiler since the block began."""
    block = _WAITING_BLOCK.get()
    if block is not None and "torch._dynamo" in sys.modules:
        block.enter_context(_EAGER_STANCE)
        _WAITING_BLOCK.set(None)


def is_compiled(module: nn.Module) -> bool:
    """Return whether `torch.compile` was applied to a module, one of its layers, or the `forward` of either."""
    return any(
        part._compiled_call_impl is not None or hasattr(part.forward, "_torchdynamo_orig_callable")
        for part in module.modules()
    )
