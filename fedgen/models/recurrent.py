"""Switches cuDNN off for those passes of a recurrent layer that cuDNN cannot differentiate.

cuDNN has no backward pass for a recurrent layer in evaluation mode, and no second derivative in any mode. Torch's own
kernels have both. Attacks and defences that optimise a trigger need the first, and a gradient penalty the second.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel

_NEEDS_SECOND_DERIVATIVE = ContextVar("needs_second_derivative", default=False)
_SWITCHED_OFF = ContextVar("switched_off", default=False)
"""Whether cuDNN is off for the recurrent layer that is running."""


def keep_differentiable(module: nn.Module) -> nn.Module:
    """Let the recurrent layers of a module, and of its copies, avoid cuDNN where they must. Return the module."""
    for layer in module.modules():
        if isinstance(layer, nn.RNNBase) and _switch_off not in layer._forward_pre_hooks.values():
            layer.register_forward_pre_hook(_switch_off)
            layer.register_forward_hook(_switch_back, always_call=True)
    return module


@contextmanager
def twice_differentiable() -> Iterator[None]:
    """Declare that the gradient of the forward passes in this block will be differentiated."""
    # Fused attention has no second derivative either.
    with _NEEDS_SECOND_DERIVATIVE.set(True), sdpa_kernel(SDPBackend.MATH):
        yield


def _switch_off(layer: nn.Module, inputs: object) -> None:
    is_unsupported = torch.is_grad_enabled() and (not layer.training or _NEEDS_SECOND_DERIVATIVE.get())
    if is_unsupported and torch._C._get_cudnn_enabled():
        torch._C._set_cudnn_enabled(False)
        _SWITCHED_OFF.set(True)


def _switch_back(layer: nn.Module, inputs: object, outputs: object) -> None:
    if _SWITCHED_OFF.get():
        torch._C._set_cudnn_enabled(True)
        _SWITCHED_OFF.set(False)
