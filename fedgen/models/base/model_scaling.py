"""The scaling that a model carries in its first and its last linear layer. Its module has three forms.

- The *training* form gets samples that were scaled once, and `TargetUnits` converts its outputs.
- `scaling_in_layers` gives the user's training code the same weights, in layers that scale by constants.
- `folded` has the constants in the weights of plain layers. It is what leaves a run.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedgen.basics.scaling import Scaling, Scalings
from fedgen.models.base.target_units import TARGET_UNITS, TrainedTargetUnits


def linear_layers(module: nn.Module) -> list[str]:
    """Return the names of a module's linear layers, in their order."""
    return [name for name, layer in module.named_modules() if isinstance(layer, nn.Linear)]


def with_carried_targets(make: Callable[[], nn.Module], scaling: Scaling, gain: Tensor) -> nn.Module:
    """Make the training form of a module that carries the scaling of its targets. No constant is in its state."""
    module, units = make(), TrainedTargetUnits(scaling, gain, is_saved=False)
    if isinstance(module, nn.Sequential):  # which the fast engines take
        module.add_module(TARGET_UNITS, units)
    else:
        module.get_submodule(linear_layers(module)[-1]).register_forward_hook(_ConvertOutputs(units))
    return module


def scaling_in_layers(module: nn.Module, scaling: Scalings) -> nn.Module:
    """Make a module take the data's own numbers, in place. Its parameters stay, and its slices work."""
    if scaling.inputs is not None:
        first = module.get_submodule(linear_layers(module)[0])
        if not any(isinstance(hook, _ScaleInputs) for hook in first._forward_pre_hooks.values()):
            first.register_forward_pre_hook(_ScaleInputs(scaling.inputs))
    if scaling.targets is not None and (units := module._modules.pop(TARGET_UNITS, None)) is not None:
        module.get_submodule(linear_layers(module)[-1]).register_forward_hook(_ConvertOutputs(units))
    return module


@dataclass(eq=False)
class _ScaleInputs:
    """A forward pre-hook of the first layer. Like the next class, it follows the layer to its device."""

    scaling: Scaling

    def __call__(self, layer: nn.Module, arguments: tuple[Tensor]) -> Tensor:
        (x,) = arguments
        if self.scaling.mean.device != x.device:
            self.scaling = self.scaling.on(x.device)
        return self.scaling.scaled(x).to(x.dtype)


@dataclass(eq=False)
class _ConvertOutputs:
    """A forward hook of the last layer."""

    units: nn.Module

    def __call__(self, layer: nn.Module, arguments: object, z: Tensor) -> Tensor:
        if self.units.get_buffer("mean").device != z.device:
            self.units.to(z.device)
        y: Tensor = self.units(z)
        return y


def folded(module: nn.Module, scaling: Scalings) -> nn.Module:
    """Replace the layers that scale by plain ones that compute the same function, in place."""
    if scaling.inputs is not None:
        fold_into(module, linear_layers(module)[0], Scalings(inputs=scaling.inputs))
    if scaling.targets is not None:
        module._modules.pop(TARGET_UNITS, None)
        fold_into(module, linear_layers(module)[-1], Scalings(targets=scaling.targets))
    return module


@torch.no_grad()
def fold_into(module: nn.Module, name: str, scaling: Scalings) -> None:
    """Replace a linear layer by one that also scales its inputs and restores its outputs.

    inputs:  W <- W / deviation,  b <- b - W mean;    targets:  W <- deviation W,  b <- deviation b + mean
    """
    layer = module.get_submodule(name)
    assert isinstance(layer, nn.Linear)
    weight, bias = layer.weight.double(), layer.bias.double()
    if (inputs := scaling.inputs) is not None:
        weight = (weight / inputs.deviation.to(weight)).float().double()  # the bias then makes up for this rounding
        bias = bias - weight @ inputs.mean.to(weight)
    if (targets := scaling.targets) is not None:
        deviation = targets.deviation.to(weight)
        weight, bias = deviation[:, None] * weight, deviation * bias + targets.mean.to(weight)
    plain = nn.Linear(layer.in_features, layer.out_features, device="meta").train(layer.training)
    plain.weight = nn.Parameter(weight.float(), layer.weight.requires_grad)
    plain.bias = nn.Parameter(bias.float(), layer.bias.requires_grad)
    module.set_submodule(name, plain)
