"""Lets a text model take its shapes from a plan instead of from the values of its inputs, as a CUDA graph needs.

The host makes the plan before the pass. Ordinary passes on a GPU follow it too, so that a graph changes no result.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedgen.custom.origin import is_from_transformers
from fedgen.machine.compilation import is_compiled
from fedgen.machine.host_copies import readable

PATCHED = ("is_tracing", "find_packed_sequence_indices", "_ignore_bidirectional_mask_sdpa")
"""The functions of `transformers.masking_utils` that `following_plan` replaces."""

WIDE_MASK = 512
"""The number of tokens from which attention is a large part of a pass."""


class TextSizes(NamedTuple):
    """The positions that a pass computes: of the texts or prompts, of a decoder, and those that it scores."""

    width: int
    decoder_width: int
    scored: int


_PLANNED = ContextVar[TextSizes | None]("planned_sizes", default=None)


def planned_sizes() -> TextSizes | None:
    return None if torch.compiler.is_compiling() else _PLANNED.get()


def used_width(ids: Tensor, text_width: Callable[[Tensor], int]) -> int:
    """Return the number of positions of ids[b, ..., t] to compute: as planned, or else without needless padding."""
    if torch.compiler.is_compiling() or torch._C._functorch.is_batchedtensor(ids):  # no shape may depend on values
        return ids.shape[-1]
    sizes = planned_sizes()
    return text_width(readable(ids)) if sizes is None else sizes.width


@contextmanager
def following_plan(sizes: TextSizes | None, module: nn.Module) -> Iterator[None]:
    """Run a pass of a module with these sizes; None stands for one that is not among fedgen's text models."""
    masking = sys.modules.get("transformers.masking_utils")
    with ExitStack() as stack:
        stack.enter_context(_PLANNED.set(sizes))
        if masking is not None and not is_compiled(module):
            stack.enter_context(_choosing_masks_by_shape(vars(masking), module, is_planned=sizes is not None))
        yield


@contextmanager
def _choosing_masks_by_shape(masking: dict[str, Any], module: nn.Module, is_planned: bool) -> Iterator[None]:
    """Let transformers keep an attention mask that it gets, and make none that is merely causal.

    By itself it drops a mask that hides nothing, but only outside a capture, as it must wait to find that out. It still
    does so for a wide mask that custom code gives to a causal model, which needs flash attention more than a graph.
    """
    original = {name: masking[name] for name in PATCHED if name in masking}
    may_pack_texts = not is_planned  # into one row, as only positions that the caller gives can

    def enter_model(model: nn.Module, inputs: tuple[object, ...], named: dict[str, object]) -> None:
        nonlocal may_pack_texts
        may_pack_texts = named.get("position_ids") is not None or len(inputs) > 1

    def leave_model(*arguments: object) -> None:
        nonlocal may_pack_texts
        may_pack_texts = True

    def is_tracing(mask: Tensor | None = None) -> bool:
        is_narrow = mask is not None and mask.dim() > 1 and mask.shape[-1] < WIDE_MASK
        return mask is not None and (is_planned or is_narrow or original["is_tracing"](mask))

    def find_packed(position_ids: Tensor) -> Any:
        return original["find_packed_sequence_indices"](position_ids) if may_pack_texts else None

    def ignores_mask(mask: Tensor | None, *others: Any, **named: Any) -> bool:
        return mask is None and original["_ignore_bidirectional_mask_sdpa"](mask, *others, **named)

    with ExitStack() as stack:
        for layer in () if is_planned else module.modules():
            if type(layer).__module__.startswith("transformers.") and is_from_transformers(layer, "PreTrainedModel"):
                stack.enter_context(layer.register_forward_pre_hook(enter_model, with_kwargs=True))
                stack.enter_context(layer.register_forward_hook(leave_model, always_call=True))
        stack.callback(masking.update, original)
        replacements = zip(PATCHED, (is_tracing, find_packed, ignores_mask), strict=True)
        masking.update({name: function for name, function in replacements if name in original})
        yield
