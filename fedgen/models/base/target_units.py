"""The last layer of a regression model that is trained on standardised targets, and predicts in their own units."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from fedgen.basics.scaling import Scaling

TARGET_UNITS = "target_units"
"""The name of that layer in its module."""


class TargetUnits(nn.Module):
    """y = z * deviation + mean, with constant buffers [outputs]."""

    def __init__(self, scaling: Scaling, is_saved: bool = True) -> None:
        super().__init__()
        self.mean: Tensor  # TorchScript cannot read these as annotations of the class
        self.deviation: Tensor
        self.register_buffer("mean", scaling.mean.clone(), persistent=is_saved)
        self.register_buffer("deviation", scaling.deviation.clone(), persistent=is_saved)

    def forward(self, z: Tensor) -> Tensor:
        return z * self.deviation + self.mean


class TrainedTargetUnits(TargetUnits):
    """The same in training, where gradients are multiplied by `gain` [outputs] instead of the deviation.

    Any loss and any loop thus work in the targets' units, and take steps as on standardised targets.
    """

    gain: Tensor

    def __init__(self, scaling: Scaling, gain: Tensor, is_saved: bool = True) -> None:
        super().__init__(scaling, is_saved)
        self.register_buffer("gain", gain.clone(), persistent=False)

    def forward(self, z: Tensor) -> Tensor:
        y = super().forward(z.detach())
        return y + (z - z.detach()) * self.gain if torch.is_grad_enabled() else y


def with_target_units(make: Callable[[], nn.Module], scaling: Scaling, gain: Tensor | None) -> nn.Module:
    """Make a module whose outputs go through `TargetUnits`, for training if it has a `gain`."""
    module = make()
    module.add_module(TARGET_UNITS, TargetUnits(scaling) if gain is None else TrainedTargetUnits(scaling, gain))
    if type(module).forward is not nn.Sequential.forward:  # which calls every submodule
        module.register_forward_hook(_convert_outputs)
    return module


def _convert_outputs(module: nn.Module, inputs: object, outputs: Tensor) -> Tensor:
    converted: Tensor = module.get_submodule(TARGET_UNITS)(outputs)
    return converted
