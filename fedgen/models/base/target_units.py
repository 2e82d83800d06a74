"""The last layer of a regression model that is trained on standardised targets, and predicts in their own units."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn

from fedgen.basics.scaling import Scaling

TARGET_UNITS = "target_units"
"""The name of that layer in its module."""


class TargetUnits(nn.Module):
    """y = z * deviation + mean, with constant buffers [outputs]."""

    mean: Tensor
    deviation: Tensor

    def __init__(self, scaling: Scaling) -> None:
        super().__init__()
        self.register_buffer("mean", scaling.mean.clone())
        self.register_buffer("deviation", scaling.deviation.clone())

    def forward(self, z: Tensor) -> Tensor:
        return z * self.deviation + self.mean


def with_target_units(make: Callable[[], nn.Module], scaling: Scaling) -> nn.Module:
    """Make a module whose outputs go through `TargetUnits`. Its other tensors keep their names."""
    module = make()
    module.add_module(TARGET_UNITS, TargetUnits(scaling))
    if type(module).forward is not nn.Sequential.forward:  # which calls every submodule
        module.register_forward_hook(_convert_outputs)
    return module


def _convert_outputs(module: nn.Module, inputs: object, outputs: Tensor) -> Tensor:
    converted: Tensor = module.get_submodule(TARGET_UNITS)(outputs)
    return converted
