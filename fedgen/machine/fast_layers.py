"""Lets the linear layers of a module compute with `products.linear` for a while, and leaves no trace in them.

A layer runs its own `forward`, in which only the product is replaced. That also serves GPT-2's Conv1D, and the layers
to which fedgen has added an adapter or a cache.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedgen.machine.compilation import is_compiled
from fedgen.machine.products import is_large, linear, uses_onednn

KNOWN_FORWARDS = frozenset(
    {"torch.nn.modules.linear", "transformers.pytorch_utils", "fedgen.models.lora", "fedgen.models.frozen_cache"}
)
"""The Python modules whose methods `forward` take the fast product. Custom and quantised layers have others."""

MANY_ROWS = 256
"""A layer is left alone if its product is small even for so many rows."""


@contextmanager
def fast_layers(module: object) -> Iterator[None]:
    """Speed up the large linear layers of a module inside the block, if the processor gains from that."""
    layers = []
    if uses_onednn() and isinstance(module, nn.Module):
        layers = [layer for layer in module.modules() if _is_eligible(layer)]
        if layers and is_compiled(module):
            layers = []
    for layer in layers:
        vars(layer)["forward"] = _FastForward(layer)
    try:
        yield
    finally:
        for layer in layers:
            if isinstance(vars(layer).get("forward"), _FastForward):  # custom code may have set its own since
                del vars(layer)["forward"]


def _is_eligible(layer: nn.Module) -> bool:
    if not (isinstance(layer, nn.Linear) or vars(layer).keys() >= {"nx", "nf"}):  # which are the widths of a Conv1D
        return False
    if "forward" in vars(layer) or "packed" in vars(layer) or not is_large(MANY_ROWS, *_widths(layer)):
        return False
    forwards = [vars(kind).get("forward") for kind in type(layer).__mro__ if kind is not nn.Module]
    is_known = all(getattr(forward, "__module__", "") in KNOWN_FORWARDS for forward in filter(None, forwards))
    return is_known and all(weight.is_cpu for weight in layer.parameters())


def _widths(layer: Any) -> tuple[int, int]:
    """Return the numbers of inputs and outputs, without reading a weight that an adapter would have to compute."""
    return (layer.in_features, layer.out_features) if isinstance(layer, nn.Linear) else (layer.nx, layer.nf)


class _FastForward:
    """The method `forward` of one layer. A copy or a pickle of the layer gets the ordinary method."""

    def __init__(self, layer: nn.Module) -> None:
        self._layer = layer
        self._forward = layer.forward
        self._widths = _widths(layer)

    def __call__(self, *inputs: Any, **named: Any) -> Any:
        x = inputs[0] if inputs else None
        if torch.compiler.is_compiling() or type(x) is not Tensor or x.is_nested:
            return self._forward(*inputs, **named)
        if not is_large(x.numel() // self._widths[0], *self._widths):
            return self._forward(*inputs, **named)
        with _FastProduct():
            return self._forward(*inputs, **named)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._layer, "forward")


class _FastProduct(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is nn.functional.linear and not kwargs:
            return linear(*args)
        if func is torch.addmm and not kwargs:  # of Conv1D
            bias, x, weight = args
            return linear(x, weight.T, bias)
        return func(*args, **(kwargs or {}))
