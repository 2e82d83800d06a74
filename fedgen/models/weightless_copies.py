"""Copies of a module that share its frozen weights, or have no weights at all."""

from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

from fedgen.custom.module_copy import deep_copy
from fedgen.custom.weight_copies import converted_weights


def copy_module(module: nn.Module, stand_ins: Mapping[int, object] | None = None) -> nn.Module:
    """Copy a module, sharing the read-only memory of frozen parameters. `stand_ins` replace parameters by id."""
    frozen = [weight for weight in module.parameters() if not weight.requires_grad]
    shared = {id(weight): weight for weight in frozen} | converted_weights(module, frozen, Tensor.detach)
    copy = deep_copy(module, {**shared, **(stand_ins or {})})
    for part in filter(is_parametrized, copy.modules()):  # whose class changes when an adapter is taken away
        kind = type(part)
        members = {name: member for name, member in vars(kind).items() if name not in ("__dict__", "__weakref__")}
        part.__class__ = type(kind.__name__, kind.__bases__, members)
    return copy


def stored_dtype(tensor: Tensor, frozen_dtype: torch.dtype) -> torch.dtype:
    """Return a parameter's dtype. Frozen vectors stay in float32: they are small, and norms need the precision."""
    if not tensor.is_floating_point():
        return tensor.dtype
    return frozen_dtype if tensor.dim() > 1 and not tensor.requires_grad else torch.float32


def without_weights(module: nn.Module) -> nn.Module:
    """A copy with the same structure and buffers, whose parameters are NaN and take no memory."""

    def empty(weight: Tensor) -> Tensor:
        number = torch.nan if weight.is_floating_point() else 0
        return torch.full((), number, dtype=stored_dtype(weight, torch.float32)).expand(weight.shape)

    return _with(module, empty)


def fake_copy(module: nn.Module, frozen_dtype: torch.dtype = torch.float32) -> nn.Module:
    """Copy a module with fake parameters, which compute shapes and a graph. Samples stay real for branching code."""
    from torch._subclasses.fake_tensor import FakeTensorMode

    mode = FakeTensorMode(allow_non_fake_inputs=True)

    def fake(weight: Tensor) -> Tensor:
        with mode:
            return torch.empty(weight.shape, dtype=stored_dtype(weight, frozen_dtype))

    return _with(module, fake)


def needs_values(error: Exception) -> bool:
    """Whether a pass of a `fake_copy` module has failed only because its tensors have no numbers."""
    from torch._subclasses import fake_tensor as fake

    kinds = fake.DataDependentOutputException, fake.DynamicOutputShapeException, fake.UnsupportedOperatorException
    return isinstance(error, kinds)


def _apply_parametrization(name: str, layer: nn.Module) -> object:
    return layer.get_submodule(f"parametrizations.{name}")()


def _with(module: nn.Module, stand_in: Callable[[Tensor], Tensor]) -> nn.Module:
    stand_ins = {id(weight): nn.Parameter(stand_in(weight), weight.requires_grad) for weight in module.parameters()}
    copy = copy_module(module, stand_ins)
    for part in filter(is_parametrized, copy.modules()):
        for name, _ in part.get_submodule("parametrizations").named_children():
            # torch's own property refers to the original layer, and would keep its weights alive.
            setattr(type(part), name, property(partial(_apply_parametrization, name)))
    for buffer in copy.buffers():
        buffer.data = buffer.to(stored_dtype(buffer, torch.float32))
    return copy
