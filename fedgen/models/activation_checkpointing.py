"""Activation checkpointing: the backward pass recomputes the activations of a block instead of storing them."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.utils.parametrize import ParametrizationList
from torch.utils.checkpoint import checkpoint

from fedgen.models.frozen_cache import override_members
from fedgen.models.hub.pretrained import without_cache
from fedgen.parameters import Tensors


def blocks_of(module: nn.Module, path: str = "") -> Iterator[str]:
    """Paths of the outermost members of a ModuleList or Sequential that consist of several layers.

    >>> list(blocks_of(nn.Sequential(nn.Linear(1, 1), nn.Sequential(nn.Linear(1, 1), nn.ReLU()))))
    ['1']
    """
    is_list = isinstance(module, nn.ModuleList | nn.Sequential) and not isinstance(module, ParametrizationList)
    for name, child in module.named_children():
        has_layers = any(key != "parametrizations" for key, _ in child.named_children())
        if is_list and has_layers and not isinstance(child, nn.ModuleList | nn.ModuleDict):
            yield path + name
        else:
            yield from blocks_of(child, f"{path}{name}.")


def checkpoint_blocks(module: nn.Module, cached: Collection[str] = ()) -> None:
    """Checkpoint the blocks of a module in place, except those that overlap a `cached` frozen layer."""
    without_cache(module)
    for path in blocks_of(module):
        if not any(f"{path}.".startswith(f"{other}.") or other.startswith(f"{path}.") for other in cached):
            block = module.get_submodule(path)
            override_members(block, {"forward": _with_checkpoint(type(block).forward)})


def _with_checkpoint(forward: Callable[..., Any]) -> Callable[..., Any]:
    def run_block(block: nn.Module, *inputs: Any, **named: Any) -> Any:
        if not (block.training and torch.is_grad_enabled()):
            return forward(block, *inputs, **named)
        before = {name: buffer.clone() for name, buffer in block.named_buffers()}
        return checkpoint(
            partial(forward, block, **named),
            *inputs,
            use_reentrant=False,
            context_fn=lambda: (nullcontext(), _with_buffers(block, before)),
        )

    return run_block


@contextmanager
def _with_buffers(block: nn.Module, buffers: Tensors) -> Iterator[None]:
    """The second pass starts from the buffers of the first, and must not update running statistics again."""

    def put(tensors: Tensors) -> None:
        for name, tensor in tensors.items():
            path, _, key = name.rpartition(".")
            block.get_submodule(path)._buffers[key] = tensor

    present = dict(block.named_buffers())
    put(buffers)
    try:
        yield
    finally:
        put(present)
