"""Computes the last layer of a language model at the mask position only, which saves most of its cost."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.models.frozen_cache import override_members
from fedgen.models.hub.task_modules import select_positions


def narrow_to_mask(model: Any, path: str) -> None:
    """Make the part with this path return only the state at its `mask_positions` int64[b, 1]."""
    part = model.get_submodule(path)
    override_members(part, {"forward": _narrow(type(part).forward)})


def path_of(model: nn.Module, part: nn.Module) -> str:
    return str(next(path for path, each in model.named_modules() if each is part))


def find_narrowed_part(model: Any, device: torch.device) -> str:
    """Return the path of the first part of the last layer after which positions no longer interact.

    In BERT, that is the attention. If a trial on the device finds none, it is the base model.
    """
    base = model.base_model
    lists = (part for part in base.modules() if isinstance(part, nn.ModuleList))
    layers = max(lists, key=len, default=nn.ModuleList())
    ids = torch.arange(16, device=device).view(2, 8) % len(base.get_input_embeddings().weight)
    mask_positions = torch.tensor([[3], [6]], device=device)

    def states(part: nn.Module | None) -> Tensor | None:
        """[2, 1, h]: at the mask positions."""
        try:
            with torch.no_grad(), looking_at(part, mask_positions):
                outputs: Tensor = base(input_ids=ids, attention_mask=torch.ones_like(ids)).last_hidden_state
            return outputs if part is not None else select_positions(outputs, mask_positions)
        except RuntimeError, ValueError:  # where all places are needed
            return None

    of_whole = states(None)
    for part in layers[-1].children() if len(layers) else ():
        kind, path = type(part), path_of(model, part)
        narrow_to_mask(model, path)
        is_exact = _alike(states(part), of_whole)
        part.__class__ = kind
        if is_exact:
            return path
    return path_of(model, base)


@contextmanager
def looking_at(part: Any, mask_positions: Tensor) -> Iterator[None]:
    """Run a forward pass in which a layer narrowed by `narrow_to_mask`, if there is one, uses these mask positions."""
    if part is None:
        yield
        return
    part.mask_positions = mask_positions
    try:
        yield
    finally:
        del part.mask_positions


def _narrow(forward: Any) -> Any:
    def at_mask_positions(part: Any, *inputs: Any, **named: Any) -> Any:
        outputs = forward(part, *inputs, **named)
        if not hasattr(part, "mask_positions"):  # the model is called without its prompt
            return outputs
        if isinstance(outputs, Tensor):
            return select_positions(outputs, part.mask_positions)
        if isinstance(outputs, tuple):
            return select_positions(outputs[0], part.mask_positions), *outputs[1:]
        outputs.last_hidden_state = select_positions(outputs.last_hidden_state, part.mask_positions)
        return outputs

    return at_mask_positions


def _alike(first: Tensor | None, second: Tensor | None) -> bool:
    if first is None or second is None or first.shape != second.shape:
        return False
    return torch.allclose(first, second, rtol=1e-3, atol=1e-4)
