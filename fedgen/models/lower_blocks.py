"""Computes the frozen lower blocks of a model once per batch, instead of once for every perturbed loss.

The first loss of a batch records the output of the last frozen block. In later ones, that block returns it at once,
and the blocks below return NaN. This gives the same bits if

- the blocks run once, on the same inputs and before any trained layer,
- the loss draws no random numbers, which `training.compute_loss` always does for its seed, and
- nothing else reads the blocks.

Every batch checks these conditions, and one trial compares the bits. After a failure, all losses are computed in full.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from math import nan
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized
from torch.utils._pytree import tree_leaves, tree_map_only

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.machine.random_generator import generator_state

LARGEST_RECORD_BYTES = 64 << 20
"""Once the records have this size, further micro-batches are computed in full."""


def find_lower_blocks(module: nn.Module) -> list[nn.Module]:
    """Return the frozen blocks at the beginning of a list of layers. Of several, take those with the most weights."""

    def is_frozen(block: nn.Module) -> bool:
        return not any(weight.requires_grad for weight in block.parameters())

    def count_weights(blocks: list[nn.Module]) -> int:
        return sum(weight.numel() for block in blocks for weight in block.parameters())

    lists = (part for part in module.modules() if isinstance(part, nn.ModuleList | nn.Sequential))
    blocks = max(([*takewhile(is_frozen, part)] for part in lists), key=count_weights, default=[])
    return blocks if count_weights(blocks) else []


class RecordedPass(NamedTuple):
    """The tensors that the first block got in a whole forward pass, the output of the last block, and the loss."""

    inputs: list[Tensor]
    output: Any
    loss: Tensor


class LowerBlocks:
    """The frozen lower blocks of a module, with a recorded pass for each micro-batch of the current batch."""

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self._blocks = find_lower_blocks(module)
        self._trained_layers = [
            layer
            for layer in module.modules()
            if any(weight.requires_grad for weight in layer.parameters(recurse=is_parametrized(layer)))
        ]
        self._device = device
        self._has_passed_trial = False
        self._passes: dict[int, RecordedPass] = {}

    @property
    def are_skipped(self) -> bool:
        return bool(self._blocks)

    @property
    def recorded_bytes(self) -> int:
        return sum(tensor.numel() * tensor.element_size() for tensor in _list_tensors(self._passes))

    def forget_batch(self) -> None:
        self._passes.clear()

    def compute_loss(self, micro_batch: int, compute: Callable[[], Tensor]) -> Tensor:
        """Return `compute()`, the loss of a micro-batch at the current weights."""
        if not self._blocks:
            return compute()
        if micro_batch not in self._passes:
            if self.recorded_bytes >= LARGEST_RECORD_BYTES:
                return compute()
            recorded = self._record(compute)
            if self._blocks:
                self._passes[micro_batch] = recorded
            return recorded.loss
        first = self._passes[micro_batch]
        loss_if_skipped = self._skip(compute, first)
        if loss_if_skipped is not None and self._has_passed_trial:
            return loss_if_skipped
        whole = self._record(compute)
        if loss_if_skipped is not None and _are_equal((whole.loss, whole.output), (loss_if_skipped, first.output)):
            # A change of the weights that was rounded away shows nothing.
            self._has_passed_trial = not torch.equal(whole.loss, first.loss)
        elif whole.loss.isfinite():  # an overflow is no fault of the blocks
            self._blocks = []
        return whole.loss

    def _record(self, compute: Callable[[], Tensor]) -> RecordedPass:
        """Compute a whole pass, and give up if it may not be reused."""
        first_block, last_block = self._blocks[0], self._blocks[-1]
        called: list[nn.Module] = []
        recorded_inputs: list[Tensor] = []
        recorded_output = None

        def watch(layer: nn.Module, forward: Callable[..., Any], /, *inputs: object, **named: object) -> Any:
            nonlocal recorded_inputs, recorded_output
            called.append(layer)
            if layer is first_block:
                recorded_inputs = _copy(_list_tensors((inputs, named)))
            output = forward(*inputs, **named)
            if layer is last_block:
                recorded_output = _copy(output)
            return output

        random_state = generator_state(self._device)
        outer_blocks = [*dict.fromkeys((first_block, last_block))]
        watched = (*outer_blocks, *self._trained_layers)
        with _replacing_forward({layer: partial(watch, layer, layer.forward) for layer in watched}):
            loss = compute()
        runs_first_and_once = called[: len(outer_blocks)] == outer_blocks and called.count(last_block) == 1
        recorded = RecordedPass(recorded_inputs, recorded_output, loss)
        is_dense = not any(tensor.is_nested or tensor.is_sparse for tensor in _list_tensors(recorded))
        if not (runs_first_and_once and is_dense and generator_state(self._device) == random_state):
            self._blocks = []
        return recorded

    def _skip(self, compute: Callable[[], Tensor], recorded: RecordedPass) -> Tensor | None:
        """Return the loss without computing the blocks; None if it fails or is NaN, or if they are called otherwise."""
        called: list[nn.Module] = []
        checks: list[Tensor] = []  # they stay on the device, so that a GPU is waited for only once
        placeholder = tree_map_only(Tensor, _fill_with_nan, recorded.output)

        def return_output(block: nn.Module, /, *inputs: object, **named: object) -> Any:
            if not called:
                pairs = zip(_list_tensors((inputs, named)), recorded.inputs, strict=True)
                checks.extend((new == old).all().to(self._device) for new, old in pairs)
            called.append(block)
            # The module may change an output in place.
            return _copy(recorded.output) if block is self._blocks[-1] else placeholder

        loss = None
        forwards = {block: partial(return_output, block) for block in self._blocks}
        with _replacing_forward(forwards), suppress_unless_bug():
            loss = compute()
        if loss is None or called != self._blocks:
            return None
        return loss if torch.stack([*checks, ~loss.isnan().to(self._device)]).all() else None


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


def _fill_with_nan(tensor: Tensor) -> Tensor:
    return torch.full_like(tensor, nan) if tensor.is_floating_point() else tensor.clone()


def _list_tensors(values: object) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]


def _are_equal(first: object, second: object) -> bool:
    first_tensors, second_tensors = _list_tensors(first), _list_tensors(second)
    return len(first_tensors) == len(second_tensors) and all(
        map(torch.equal, first_tensors, second_tensors, strict=True)
    )
