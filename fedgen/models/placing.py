"""Moves the tensors of a module to their device and dtype one at a time, and makes copies without weights."""

import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.machine.device import autocast_to
from fedgen.models.frozen_cache import override_members
from fedgen.models.hub.task_modules import inner_model
from fedgen.models.recurrent import keep_differentiable
from fedgen.models.weightless_copies import stored_dtype
from fedgen.parameters import Tensors

Move = Callable[[Tensor, Tensor], object]
"""Copies (target, source)."""


def place_views(module: nn.Module, views: Tensors) -> None:
    """Make some parameters and buffers views of other memory, with their values, and leave the others as they are."""
    tensors = dict((*module.named_parameters(), *module.named_buffers()))
    with torch.no_grad():
        _replace(module, {id(tensors[name]): view.copy_(tensors[name]) for name, view in views.items()})


def _replace(module: nn.Module, targets: dict[int, Tensor]) -> None:
    """Replace parameters and buffers by their `targets`, keyed by id, wherever they are tied."""
    moving = [weight for weight in module.parameters() if id(weight) in targets]
    parameters = {id(weight): nn.Parameter(targets[id(weight)], weight.requires_grad) for weight in moving}
    for part in module.modules():
        part._parameters |= {key: parameters.get(id(each), each) for key, each in part._parameters.items()}
        part._buffers |= {key: targets.get(id(each), each) for key, each in part._buffers.items()}


def place(
    module: nn.Module, device: torch.device, frozen_dtype: torch.dtype, views: Tensors, move: Move = Tensor.copy_
) -> None:
    """Move a module to the device in place, without a second host copy and keeping ties. `views` are target memory."""
    targets = {}
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        is_parameter = isinstance(tensor, nn.Parameter)
        dtype = stored_dtype(tensor, frozen_dtype if is_parameter else torch.float32)
        if name not in views and (tensor.device, tensor.dtype) == (device, dtype):
            continue
        target = views[name] if name in views else torch.empty(tensor.shape, dtype=dtype, device=device)
        move(target, tensor.detach())
        targets[id(tensor)] = target
    _replace(module, targets)


def compute_in_half(module: nn.Module, device: torch.device, dtype: torch.dtype) -> None:
    """Run every forward pass under autocast, as weights of 16 bits require. Outputs are float32, for the loss."""

    def under_autocast(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)  # transformers reads the signature of `forward`
        def call(*inputs: Any, **named: Any) -> Any:
            with autocast_to(dtype, device):
                outputs = method(*inputs, **named)
            return outputs.float() if isinstance(outputs, Tensor) and outputs.is_floating_point() else outputs

        return call

    for part in dict.fromkeys([module, inner_model(module)]):  # custom code may call either
        methods = {name: getattr(type(part), name) for name in ("forward", "generate") if hasattr(type(part), name)}
        override_members(part, {name: under_autocast(method) for name, method in methods.items()})


def keep_weights_in_place(module: nn.Module) -> None:
    """Stop layers from moving their weights out of the trained row.

    With cuDNN, `flatten_parameters()` of a recurrent layer would do that. `DataParallel` would copy them to all GPUs,
    and instead calls its module directly, as on a machine without a GPU. Recurrent layers also stay differentiable.
    """
    keep_differentiable(module)
    for part in module.modules():
        if isinstance(part, nn.DataParallel):
            part.__class__ = _OnOneDevice  # type: ignore[assignment]
        if isinstance(part, nn.RNNBase):
            part.flatten_parameters = _stay  # type: ignore[method-assign]
            warnings.filterwarnings("ignore", "RNN module weights are not part of single contiguous chunk")


class _OnOneDevice(nn.Module):
    """Takes the place of `DataParallel`, with the same names of parameters."""

    module: nn.Module

    def forward(self, *inputs: object, **named: object) -> object:
        return self.module(*inputs, **named)


def _stay() -> None:
    """Do nothing, as a replacement for `flatten_parameters`."""
