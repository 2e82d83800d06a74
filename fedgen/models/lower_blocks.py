"""Computes the frozen lower blocks of a model once per batch, instead of once for every perturbed loss.

The first loss of a batch records the output of the last frozen block. In later ones, each frozen block returns that
output at once. This gives the same bits if the blocks run once and before any trained layer, the loss draws no random
numbers, and nothing else reads the blocks. Every batch checks the first conditions, and one trial compares the bits.
After any failure, all losses are computed in full.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized
from torch.utils._pytree import tree_leaves, tree_map_only

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.machine.random_generator import generator_state

LARGEST_RECORD_BYTES = 64 << 20
"""Once the recorded outputs have this size, further micro-batches are computed in full."""


def find_lower_blocks(module: nn.Module) -> list[nn.Module]:
    """Return the frozen blocks at the beginning of a list of layers. Of several, take those with the most weights."""

    def is_frozen(block: nn.Module) -> bool:
        return not any(weight.requires_grad for weight in block.parameters())

    def count_weights(blocks: list[nn.Module]) -> int:
        return sum(weight.numel() for block in blocks for weight in block.parameters())

    lists = (part for part in module.modules() if isinstance(part, nn.ModuleList | nn.Sequential))
    blocks = max(([*takewhile(is_frozen, part)] for part in lists), key=count_weights, default=[])
    return blocks if count_weights(blocks) else []


class LowerBlocks:
    """The frozen lower blocks of a module, with their recorded output for each micro-batch of the current batch."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self._blocks = find_lower_blocks(module)
        self._trained_layers = [
            layer
            for layer in module.modules()
            if any(weight.requires_grad for weight in layer.parameters(recurse=is_parametrized(layer)))
        ]
        self._device = device
        self._has_passed_trial = False
        self._outputs: dict[int, Any] = {}

    @property
    def recorded_bytes(self) -> int:
        return sum(tensor.numel() * tensor.element_size() for tensor in _list_tensors(self._outputs))

    def forget_batch(self) -> None:
        self._outputs.clear()

    def compute_loss(self, micro_batch: int, compute: Callable[[], Tensor]) -> Tensor:
        """Return `compute()`, the loss of a micro-batch at the current weights."""
        if not self._blocks:
            return compute()
        if micro_batch not in self._outputs:
            if self.recorded_bytes >= LARGEST_RECORD_BYTES:
                return compute()
            loss, self._outputs[micro_batch] = self._record(compute)
            return loss
        recorded_output = self._outputs[micro_batch]
        loss_if_skipped = self._skip(compute, recorded_output)
        if loss_if_skipped is not None and self._has_passed_trial:
            return loss_if_skipped
        loss, output = self._record(compute)  # at other weights than the first pass
        if loss_if_skipped is not None and _are_equal((loss, output), (loss_if_skipped, recorded_output)):
            self._has_passed_trial = True
        else:
            self._blocks = []
        return loss

    def _record(self, compute: Callable[[], Tensor]) -> tuple[Tensor, Any]:
        """Return the loss and the output of the last frozen block, and give up if that may not be reused."""
        last_block = self._blocks[-1]
        called: list[nn.Module] = []
        recorded_output = None

        def watch(layer: nn.Module, forward: Callable[..., Any], *inputs: object, **named: object) -> Any:
            nonlocal recorded_output
            called.append(layer)
            output = forward(*inputs, **named)
            if layer is last_block:
                recorded_output = _copy(output)
            return output

        random_state = generator_state(self._device)
        watched = (last_block, *self._trained_layers)
        with _replacing_forward({layer: partial(watch, layer, layer.forward) for layer in watched}):
            loss = compute()
        runs_first_and_once = called[:1] == [last_block] and called.count(last_block) == 1
        is_dense = not any(tensor.is_nested or tensor.is_sparse for tensor in _list_tensors(recorded_output))
        if runs_first_and_once and is_dense and generator_state(self._device) == random_state:
            return loss, recorded_output
        self._blocks = []
        return loss, None

    def _skip(self, compute: Callable[[], Tensor], recorded_output: Any) -> Tensor | None:
        """Return the loss without computing the blocks; None if it fails, or does not call each of them once."""
        called = []
        placeholder = _copy(recorded_output)

        def return_output(block: nn.Module, *inputs: object, **named: object) -> Any:
            called.append(block)
            # The module may change an output in place.
            return _copy(recorded_output) if block is self._blocks[-1] else placeholder

        loss = None
        forwards = {block: partial(return_output, block) for block in self._blocks}
        with _replacing_forward(forwards), suppress_unless_bug():
            loss = compute()
        return loss if called == self._blocks else None


@contextmanager
def _replacing_forward(forwards: Mapping[nn.Module, Callable[..., Any]]) -> Iterator[None]:
    """Replace the method `forward` of some layers. Hooks would make torch's transformer layers take other kernels."""
    own_forwards = {layer: vars(layer).get("forward") for layer in forwards}
    for layer, forward in forwards.items():
        vars(layer)["forward"] = forward
    try:
        yield
    finally:
        for layer, own_forward in own_forwards.items():
            del vars(layer)["forward"]
            if own_forward is not None:
                vars(layer)["forward"] = own_forward


def _copy(output: Any) -> Any:
    return tree_map_only(Tensor, Tensor.clone, output)


def _list_tensors(values: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]


def _are_equal(first: object, second: object) -> bool:
    first_tensors, second_tensors = _list_tensors(first), _list_tensors(second)
    return len(first_tensors) == len(second_tensors) and all(map(torch.equal, first_tensors, second_tensors))
