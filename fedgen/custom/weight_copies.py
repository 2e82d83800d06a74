"""Copies or shares the weights of a module of transformers or peft, also if bitsandbytes has quantised them.

A quantised weight consists of integer *codes*, and of *scales* that turn these back into numbers. bitsandbytes keeps
the scales in attributes that torch does not know, so they are copied and moved here. `convert` is applied to every
tensor of a copy, for example to move it to another device.
"""

from collections.abc import Callable, Iterable
from copy import copy
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from fedgen.errors import SettingError

Convert = Callable[[Tensor], Tensor]

_USERS_GPU_WEIGHTS: WeakValueDictionary[tuple[object, ...], Tensor] = WeakValueDictionary()
"""The weights that the user's own modules have on a GPU, by `_key_of`."""


def is_from_package(package: str, value: object) -> bool:
    """Return whether the class of a value, or one of its bases, belongs to a package, without importing that."""
    return any(kind.__module__.partition(".")[0] == package for kind in type(value).__mro__)


def is_hugging_face(module: object) -> bool:
    return is_from_package("transformers", module) or is_from_package("peft", module)


def has_layer_from_package(package: str, module: nn.Module) -> bool:
    return any(is_from_package(package, layer) for layer in module.modules())


def contains_hugging_face(module: object) -> bool:
    return isinstance(module, nn.Module) and any(map(is_hugging_face, module.modules()))


def runs_only_library_code(module: nn.Module) -> bool:
    """Return whether a model of transformers or peft has no layer or hook that may write to frozen weights."""
    for layer in module.modules():
        hooks = (*layer._forward_pre_hooks.values(), *layer._forward_hooks.values(), *layer._backward_hooks.values())
        packages = {
            str(getattr(code, "__module__", "")).partition(".")[0] for code in (type(layer), layer.forward, *hooks)
        }
        # An embedding with a maximum norm rescales its weights in a forward pass, and so does RWKV.
        rescales_weights = vars(layer).get("max_norm") is not None or "layers_are_rescaled" in vars(layer)
        if rescales_weights or not packages <= {"torch", "transformers", "peft", "bitsandbytes", "timm"}:
            return False
    return is_hugging_face(module)


def has_custom_forward(model: Any) -> bool:
    """Return whether the user's code decides what a pretrained model returns, as by a subclass or a hook."""
    model = model.get_base_model() if hasattr(model, "get_base_model") else model  # within peft
    package = str(getattr(model.forward, "__module__", "")).partition(".")[0]
    return package != "transformers" or bool(model._forward_hooks)


def check_supported(module: nn.Module) -> None:
    """Raise SettingError for a module that is spread over several devices, or whose weights cannot be saved."""
    kind = type(module).__name__
    for layer in module.modules():
        devices = sorted({str(device) for device in vars(layer).get("hf_device_map", {}).values()})
        if len(devices) > 1 or devices == ["disk"]:
            raise SettingError(
                f"device_map has spread the {kind} over the devices {', '.join(devices)}, and a client trains on one "
                'device; leave device_map out or set it to {"": 0}, and load the model in 4 bits if it does not fit'
            )
    for name, weight in module.named_parameters():
        overrides_operators = type(weight).__torch_dispatch__ is not Tensor.__torch_dispatch__  # as in torchao
        if overrides_operators:
            raise SettingError(
                f"the weight {name!r} of the {kind} is a {type(weight).__name__}, which safetensors cannot store; "
                "use plain tensors, or quantise the model with bitsandbytes"
            )


def converted_weights(module: nn.Module, weights: Iterable[nn.Parameter], convert: Convert) -> dict[int, Any]:
    """Return new parameters with converted values, by the ids of the `weights`, for `deep_copy`.

    Quantised ones get their own record of scales, which bitsandbytes changes in a forward pass or on a move.
    """
    copies: dict[int, Any] = {}
    for weight in weights:
        weight_copy: Tensor
        if is_from_package("bitsandbytes", weight):  # keep its class, without calling the constructor
            weight_copy = Tensor._make_subclass(type(weight), convert(weight.data), weight.requires_grad)
        elif type(weight) is nn.Parameter:
            weight_copy = nn.Parameter(convert(weight.detach()), weight.requires_grad)
        else:
            continue  # other subclasses have constructors of their own, and are left to `deepcopy`
        vars(weight_copy).update(vars(weight))
        copies[id(weight)] = weight_copy
    for layer in module.modules():
        if is_from_package("bitsandbytes", layer) and id(layer._parameters.get("weight")) in copies:
            _convert_scales(layer, copies, convert)
    return copies


def _convert_scales(layer: Any, copies: dict[int, Any], convert: Convert) -> None:
    """Give the copy of a quantised weight its own scales.

    bitsandbytes keeps those of a 4-bit weight in `quant_state`. An 8-bit weight has its codes in `CB`, and its scales
    in `SCB`.
    """
    weight_copy = copies[id(layer.weight)]
    if hasattr(weight_copy, "quant_state"):
        weight_copy.module = None  # it would still refer to the original layer
        weight_copy.quant_state = copy_quant_state(layer.weight.quant_state, convert)
        copies[id(layer.weight.quant_state)] = weight_copy.quant_state
    elif weight_copy.dtype == torch.int8:
        # The first forward pass moves the scales from the weight to the layer. The copy is set back to before it.
        weight_copy.CB = weight_copy.data
        weight_copy.SCB = convert(layer.state.SCB if weight_copy.SCB is None else weight_copy.SCB)
        state = copy(layer.state)
        state.reset_grads()  # despite its name, this drops the layer's codes and scales
        state.idx = None  # the outlier columns of the last input
        copies[id(layer.state)] = state


def copy_quant_state(state: Any, convert: Convert) -> Any:
    """Copy bitsandbytes' record of the scales of a 4-bit weight, with converted tensors."""
    if state is None:
        return None
    converted = copy(state)
    for name, value in vars(state).items():
        if isinstance(value, Tensor):
            vars(converted)[name] = convert(value)
    converted.state2 = copy_quant_state(state.state2, convert)  # the scales of the scales, if these are quantised
    return converted


def load_4_bit_weights(module: nn.Module, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Load the 4-bit weights of a state dict with their scales, which `load_state_dict` cannot. Return the others."""
    others = dict(tensors)
    for path, layer in module.named_modules():
        weight: Any = layer._parameters.get("weight")
        if not hasattr(weight, "quant_state"):
            continue
        prefix = f"{path}.weight."
        scales = {name.removeprefix(prefix): others.pop(name) for name in tensors if name.startswith(prefix)}
        if scales:
            codes = others.pop(f"{path}.weight")
            layer.weight = type(weight).from_prequantized(codes, scales, device=weight.device, module=layer)
    return others


def remember_gpu_weights(module: nn.Module) -> None:
    """Let `to_device_once` find the weights of the user's own module, for as long as that lives."""
    _USERS_GPU_WEIGHTS.update({_key_of(weight): weight for weight in module.parameters() if weight.is_cuda})


def to_device_once(tensor: Tensor, device: torch.device) -> Tensor:
    """Move a tensor that is only read. If the user's module has an equal one on that GPU, share its memory."""
    moved = tensor.to(device)
    if not _USERS_GPU_WEIGHTS or not moved.is_cuda:
        return moved
    users_weight = _USERS_GPU_WEIGHTS.get(_key_of(moved))
    if users_weight is not None and torch.equal(users_weight.data, moved):
        return users_weight.data
    return moved


def _key_of(tensor: Tensor) -> tuple[object, ...]:
    """Return a cheap key under which an equal tensor is found. Only the first values count, so compare a match."""
    return tensor.device, tensor.dtype, tensor.shape, *tensor.data.flatten()[:16].tolist()
