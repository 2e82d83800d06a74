"""Frozen linear layers in 4 bits (NF4), with the kernels of bitsandbytes.

A layer is first marked, and keeps a weight of its true shape, so that adapters and plans need no special case. When
it is packed, that parameter becomes empty, and code that reads `layer.weight` gets the dequantised values.

Source: T. Dettmers et al., QLoRA, arXiv 2305.14314 (2023), section 3.
"""

from collections import Counter
from copy import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import linear
from torch.nn.utils.parametrize import is_parametrized, type_before_parametrizations

from fedgen.custom.weight_copies import copy_quant_state, is_from_package
from fedgen.data.hub_models import package
from fedgen.models.frozen_cache import override_members
from fedgen.models.memory_mapped import move_into

BYTES_PER_WEIGHT = {True: 1 / 2 + 1 / 64 + 4 / (64 * 256), False: 1 / 2 + 4 / 64}
"""Whether the scale of each block of 64 weights is quantised too -> the size of a weight."""


def bitsandbytes() -> Any:
    return package("bitsandbytes", extra="quantisation")


@dataclass(frozen=True, eq=False)
class PackedWeight:
    """The 4-bit codes of a matrix [outputs, inputs], and bitsandbytes' record of their scales."""

    codes: Tensor
    state: Any

    @classmethod
    def of(cls, matrix: Tensor) -> PackedWeight:
        quantise = bitsandbytes().functional.quantize_4bit
        return cls(*quantise(matrix.contiguous(), blocksize=64, compress_statistics=True, quant_type="nf4"))

    def to(self, device: torch.device) -> PackedWeight:
        codes = move_into(torch.empty_like(self.codes, device=device), self.codes)
        return PackedWeight(codes, copy_quant_state(self.state, lambda tensor: tensor.to(device)))

    def values(self, dtype: torch.dtype) -> Tensor:
        state = copy(self.state)
        state.dtype = dtype
        matrix: Tensor = bitsandbytes().functional.dequantize_4bit(self.codes, state)
        return matrix

    def product(self, x: Tensor) -> Tensor:
        is_transformed = torch._C._are_functorch_transforms_active()  # which bitsandbytes does not support
        multiply = _Product.apply if is_transformed else _product_of_bitsandbytes
        outputs: Tensor = multiply(x, self)
        return outputs

    def __deepcopy__(self, memo: object) -> PackedWeight:
        return self


def _product_of_bitsandbytes(x: Tensor, weight: PackedWeight) -> Any:
    return bitsandbytes().matmul_4bit(x, weight.codes, weight.state)


@dataclass(frozen=True, eq=False)
class FakeWeight:
    """Takes the place of a `PackedWeight` in a module of fake tensors, and allocates what dequantising does."""

    matrix: Tensor

    def values(self, dtype: torch.dtype) -> Tensor:
        return self.matrix.new_empty(self.matrix.shape, dtype=dtype)

    def product(self, x: Tensor) -> Tensor:
        outputs: Tensor = _Product.apply(x, self)
        return outputs


class _Product(torch.autograd.Function):
    """x @ weight.T, whose backward pass dequantises the weight again instead of keeping it."""

    generate_vmap_rule = True

    @staticmethod
    def forward(x: Tensor, weight: PackedWeight | FakeWeight) -> Tensor:
        return linear(x, weight.values(x.dtype))

    @staticmethod
    def setup_context(context: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
        context.weight = inputs[1]

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient @ context.weight.values(gradient.dtype), None


def is_packed(layer: nn.Module) -> bool:
    return "packed" in vars(layer)


def packed_forward(layer: Any, x: Tensor) -> Tensor:
    """Return the outputs of a packed layer, without those of its adapter."""
    if torch.is_autocast_enabled(x.device.type):
        x = x.to(torch.get_autocast_dtype(x.device.type))
    outputs: Tensor = layer.packed.product(x)
    return outputs if layer.bias is None else outputs + layer.bias.to(outputs.dtype)


def quantised_layers(module: nn.Module) -> dict[str, Any]:
    """Return the layers that are quantised, or will be, by their paths. Each has `bytes_per_weight`."""
    return {path: layer for path, layer in module.named_modules() if "bytes_per_weight" in vars(layer)}


def base_weight(layer: Any) -> nn.Parameter:
    """Return the parameter `weight` of a layer, without its adapter."""
    has_adapter = is_parametrized(layer, "weight")
    weight: nn.Parameter = layer.parametrizations.weight.original if has_adapter else layer._parameters["weight"]
    return weight


def linear_layers(module: nn.Module) -> dict[str, Any]:
    """Return the plain linear layers, including GPT-2's Conv1D, by their paths."""
    kinds = {path: type_before_parametrizations(layer) for path, layer in module.named_modules()}
    return {path: module.get_submodule(path) for path, kind in kinds.items() if kind.__name__ in ("Linear", "Conv1D")}


def quantisable_layers(module: nn.Module) -> dict[str, Any]:
    """Return the linear layers, except for output layers, tied ones and those that the model keeps in float32."""
    parts: list[Any] = [*module.modules()]
    heads = {part.get_output_embeddings() for part in parts if hasattr(part, "get_output_embeddings")}
    precise = {name for part in parts for name in getattr(part, "_keep_in_fp32_modules", None) or ()}
    uses = Counter(id(weight) for _, weight in module.named_parameters(remove_duplicate=False))
    return {
        path: layer
        for path, layer in linear_layers(module).items()
        if layer not in heads and uses[id(base_weight(layer))] == 1 and precise.isdisjoint(path.split("."))
    }


def _oriented(layer: nn.Module, matrix: Tensor) -> Tensor:
    """Convert between a layer's weight and a matrix [outputs, inputs]."""
    return matrix if isinstance(layer, nn.Linear) else matrix.T


def packed_weight(layer: Any, device: torch.device) -> PackedWeight:
    """Return the weight of a marked layer on a device, where it is quantised unless its file was."""
    if is_packed(layer):
        packed: PackedWeight = layer.packed.to(device)
        return packed
    weight = base_weight(layer).detach()
    return PackedWeight.of(_oriented(layer, move_into(torch.empty_like(weight, device=device), weight)))


def rounded_weight(layer: Any, device: torch.device) -> Tensor:
    """Return the float32 values with which a marked layer computes on a device."""
    return _oriented(layer, packed_weight(layer, device).values(torch.float32))


def pack(module: nn.Module, device: torch.device) -> None:
    """Put the weights of the marked layers on the device in 4 bits, one at a time."""
    for layer in quantised_layers(module).values():
        _install(layer, packed_weight(layer, device))


def pack_fake(module: nn.Module) -> None:
    """Let a module of fake tensors allocate and save what a packed one does."""
    for layer in quantised_layers(module).values():
        _install(layer, FakeWeight(_oriented(layer, base_weight(layer).detach())))


def _install(layer: Any, packed: PackedWeight | FakeWeight) -> None:
    layer.packed = packed
    empty = nn.Parameter(torch.empty(0, base_weight(layer).shape[1]), requires_grad=False)
    if is_parametrized(layer, "weight"):
        layer.parametrizations.weight.original = empty
        type(layer).weight = property(_dequantised)  # the class is this layer's own
    elif is_parametrized(layer):  # in its bias, which gives it a class of its own too
        layer.weight = empty
        type(layer).forward = packed_forward
        type(layer).weight = property(_dequantised)
    else:
        layer.weight = empty
        override_members(layer, {"forward": packed_forward, "weight": property(_dequantised)})


def _dequantised(layer: Any) -> Tensor:
    weight = _oriented(layer, layer.packed.values(torch.float32)).contiguous()
    for adapter in layer.parametrizations.weight if is_parametrized(layer, "weight") else ():
        weight = adapter(weight)
    return weight


def adopt(model: Any, missing: set[str]) -> None:
    """Replace the layers of a model that transformers has loaded in 4 bits by marked ones, whose weights are NaN.

    A layer whose weight is `missing` from the files, such as a new head, is initialised and not quantised.
    """
    for path, loaded in [*model.named_modules()]:
        if not is_from_package("bitsandbytes", loaded):
            continue
        if f"{path}.weight" in missing:
            model.set_submodule(path, nn.Linear(loaded.in_features, loaded.out_features, loaded.bias is not None))
            continue
        with torch.device("meta"):
            layer: Any = nn.Linear(loaded.in_features, loaded.out_features)
            if loaded.source_cls.__name__ == "Conv1D":
                layer = loaded.source_cls(loaded.out_features, loaded.in_features)
        layer.weight = nn.Parameter(torch.full((), torch.nan).expand(layer.weight.shape))
        layer.bias = None if loaded.bias is None else nn.Parameter(loaded.bias.detach())
        layer.packed = PackedWeight(loaded.weight.data.view(torch.uint8), loaded.weight.quant_state)
        layer.bytes_per_weight = BYTES_PER_WEIGHT[loaded.weight.quant_state.nested]
        model.set_submodule(path, layer)
    model.hf_quantizer.remove_quantization_config(model)
    model.is_loaded_in_4bit = False


def unpack(module: nn.Module) -> nn.Module:
    """Give the layers of `adopt` their dequantised weights, in place."""
    for layer in filter(is_packed, quantised_layers(module).values()):
        layer.weight = nn.Parameter(rounded_weight(layer, layer.packed.codes.device).contiguous())
        del layer.packed, layer.bytes_per_weight
    return module
