"""Converts the updates that `fedgen.aggregate` takes to rows, and a row back to the form of an update."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.parameters import Layout, Tensors


@dataclass(frozen=True)
class Updates:
    """Floating-point rows[n, d], and the function that converts a row back to the form of an update."""

    rows: Tensor
    restored: Callable[[Tensor], Any]
    layout: Layout | None = None

    def row(self, update: object, what: str) -> Any:
        """Flatten one more update of this form, such as the root update."""
        if isinstance(update, str | nn.Module) or (self.layout is None and isinstance(update, Mapping)):
            form = "a flat vector" if self.layout is None else "tensors, such as a state dict"
            raise ValueError(f"{what} must have the form of one update, {form}; got a {type(update).__name__}")
        return update if self.layout is None or update is None else _flat(self.layout, _named_tensors(update), what)


def state_of(model: object) -> object:
    """Return the state dict of a module, and anything else unchanged."""
    return model.state_dict() if isinstance(model, nn.Module) else model


def updates_of(raw_updates: Any) -> Updates:
    """Flatten a matrix [n, d], or one vector, module, state dict, list of arrays or array per participant."""
    if not isinstance(raw_updates, Sequence) or not len(raw_updates):
        return _of_matrix(_tensor(raw_updates))
    updates = [state_of(update) for update in raw_updates]
    if _is_structured(updates[0]):
        return _of_structures(updates)
    if any(isinstance(update, Tensor) for update in updates):
        return _of_matrix(_stack([_tensor(update) for update in updates]))
    return _of_matrix(_tensor(updates))


def _of_matrix(rows: Tensor) -> Updates:
    """Rules compute in float32 at least, as half precision overflows in inner products."""
    if rows.is_floating_point() and rows.element_size() < 4:
        dtype = rows.dtype
        return Updates(rows.float(), lambda row: row.to(dtype))
    return Updates(rows, lambda row: row)


def _of_structures(structures: Sequence[object]) -> Updates:
    first = structures[0]
    names = [*_named_values(first)]
    updates = _with_zero_gradients([_named_values(update) for update in structures])
    layout = _layout(updates[0])
    for place, update in enumerate(updates):
        if more := sorted(update.keys() - updates[0].keys()):
            raise ValueError(f"update {place}: {more[0]!r} is not in the first update")
    rows = _stack([_flat(layout, update, f"update {place}") for place, update in enumerate(updates)])
    for place, update in enumerate(updates):
        if fewer := sorted(updates[0].keys() - update.keys()):
            raise ValueError(f"update {place}: {fewer[0]!r} of the first update is missing")
    integers = {
        name: _stack([update[name].cpu() for update in updates]).median(0).values.to(updates[0][name].device)
        for name in updates[0]
        if name not in layout.shapes
    }

    def restore_form(row: Tensor) -> Any:
        tensors = {**layout.view(row), **integers}
        in_order = {name: tensors.get(name) for name in names}
        if isinstance(first, Mapping):
            return in_order
        return list(in_order.values()) if isinstance(first, Sequence) else in_order["0"]

    return Updates(rows, restore_form, layout)


def _with_zero_gradients(updates: Sequence[Mapping[str, object]]) -> list[Tensors]:
    """Replace None, the gradient of an unused parameter, by zeros. Leave it out if no participant has a value."""
    given = [{name: _tensor(value) for name, value in update.items() if value is not None} for update in updates]
    examples = {name: tensor for tensors in given for name, tensor in tensors.items()}
    return [
        {
            name: tensors[name] if name in tensors else torch.zeros_like(examples[name])
            for name in update
            if name in examples
        }
        for update, tensors in zip(updates, given, strict=True)
    ]


def _stack(tensors: Sequence[Tensor]) -> Tensor:
    """Stack one tensor of each participant on the device of the first."""
    first = tensors[0]
    for place, tensor in enumerate(tensors):
        if tensor.shape != first.shape:
            raise ValueError(f"update {place} must be {[*first.shape]}, as the first update; got {[*tensor.shape]}")
    return torch.stack([tensor.to(first.device) for tensor in tensors])


def _is_structured(update: object) -> bool:
    if isinstance(update, Mapping):
        return True
    if isinstance(update, np.ndarray | Tensor):
        return update.ndim != 1
    if not isinstance(update, Sequence):
        return False
    return any(each is None or (isinstance(each, np.ndarray | Tensor) and each.ndim) for each in update)


def _named_values(update: object) -> Mapping[str, object]:
    if isinstance(update, Mapping):
        return update
    parts = update if isinstance(update, Sequence) else [update]
    return {str(place): part for place, part in enumerate(parts)}


def _named_tensors(update: object) -> Tensors:
    return {name: _tensor(value) for name, value in _named_values(update).items() if value is not None}


def _tensor(value: object) -> Tensor:
    return value.detach() if isinstance(value, Tensor) else torch.from_numpy(np.array(value))


def _layout(tensors: Tensors) -> Layout:
    floating = {name: tensor for name, tensor in tensors.items() if tensor.is_floating_point()}
    if not floating:
        raise ValueError(f"updates hold no floating-point numbers: {', '.join(tensors) or 'they are empty'}")
    dtype = torch.float64 if any(tensor.dtype == torch.float64 for tensor in floating.values()) else torch.float32
    return Layout.of_state({name: tuple(tensor.shape) for name, tensor in floating.items()}, dtype)


def _flat(layout: Layout, tensors: Tensors, what: str) -> Tensor:
    for name, shape in layout.shapes.items():
        if name not in tensors or tuple(tensors[name].shape) != shape:
            got = list(tensors[name].shape) if name in tensors else f"only {', '.join(tensors)}"
            raise ValueError(f"{what}: {name!r} must be {list(shape)}, as in the first update; got {got}")
    device = tensors[next(iter(layout.shapes))].device
    return torch.cat([tensors[name].to(device, layout.dtype).flatten() for name in layout.shapes])
