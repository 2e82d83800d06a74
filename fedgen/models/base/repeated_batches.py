"""Lets the forward passes of one SPSA step share a batch of `training.compute_loss`, which is then read only once."""

import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.device_transfer import map_leaves


@dataclass(frozen=True)
class _KeptBatch:
    """A batch that no function gets, the samples x that it was read from, and the generators' states afterwards."""

    x: Tensor
    batch: Any
    random_states: tuple[Any, Any, Tensor]


_KEPT: ContextVar[dict[int, _KeptBatch] | None] = ContextVar("kept_batches", default=None)


def reading_batches_once() -> AbstractContextManager[object]:
    """Keep the batches of this block, in which every pass over the same tensor x has the same seed."""
    return _KEPT.set({})


def read_or_repeat(x: Tensor, read: Callable[[], Any]) -> Any:
    """Return `read()`, or a copy of what it has given for x. The random numbers that follow are the same either way."""
    batches = _KEPT.get()
    if batches is None:
        return read()
    if kept := batches.get(id(x)):
        python_state, numpy_state, torch_state = kept.random_states
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
        return _copy_of(kept.batch)
    batch = read()
    with suppress_unless_bug():  # a batch that cannot be copied, such as a generator, is read for each pass
        states = random.getstate(), np.random.get_state(), torch.get_rng_state()
        batches[id(x)] = _KeptBatch(x, _copy_of(batch), states)
    return batch


def _copy_of(batch: Any) -> Any:
    """Copy a batch without its modules, and without the rest of the memory that its tensors are views of."""
    copies: dict[int, object] = {}

    def prepare(path: object, leaf: object) -> object:
        if isinstance(leaf, Tensor):
            copies[id(leaf)] = leaf.detach().clone().requires_grad_(leaf.requires_grad)
        elif isinstance(leaf, torch.nn.Module):
            copies[id(leaf)] = leaf
        originals.append(leaf)  # so that no other object gets its id
        return leaf

    originals: list[object] = []
    map_leaves(batch, prepare)
    return deepcopy(batch, copies)
