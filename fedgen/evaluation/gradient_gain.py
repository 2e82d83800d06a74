"""The factor that gives a loss in the targets' units the gradient of one on standardised targets."""

from collections.abc import Callable

import torch
from torch import Tensor

from fedgen.basics.scaling import Scaling
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.machine.random_generator import own_global_generators, seed_global_generators


def gradient_gain(loss: Callable[[Tensor, Tensor], Tensor] | None, scaling: Scaling, y: Tensor) -> Tensor:
    """Return [outputs], the inverse slope of a loss at an error of one deviation, for targets like y[s, ...].

    An error of that size then has a gradient of size 1, whatever the loss and its threshold. A squared error keeps the
    gradient that it has on standardised targets, as does a loss that is None, or whose slope is unknown.
    """
    gain = 1 / scaling.deviation
    if loss is None:
        return gain
    mean, deviation = scaling.mean.to(y.device), scaling.deviation.to(y.device)
    targets = mean.expand(2, -1).reshape(2, *y.shape[1:]).clone()
    outputs = torch.stack([mean + deviation, mean - deviation]).requires_grad_()
    with suppress_unless_bug(), own_global_generators(), torch.enable_grad():
        seed_global_generators(0)  # every process must find the same factor
        (slopes,) = torch.autograd.grad(loss(outputs.clone(), targets).mean(), outputs)
        measured = 1 / (slopes.abs().nanmean(0).cpu() * outputs.numel())  # of one term of the mean
        is_squared = torch.isclose(2 * measured, gain, rtol=0.01, atol=0)
        gain = torch.where(measured.isfinite() & (measured > 0) & ~is_squared, measured, gain)
    return gain
