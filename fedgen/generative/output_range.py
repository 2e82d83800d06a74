"""Finds out whether a network ends in a sigmoid or a tanh, whichever layer or function computes it."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.module_copy import deep_copy
from fedgen.generative.gan import RANGES, Output
from fedgen.machine.random_generator import own_global_generators, seed_global_generators

AMPLITUDE = 1000.0
"""The size of the outputs that replace those of the layers. It drives any unbounded result out of [-1, 1]."""


def output_range(module: nn.Module, call: Callable[[nn.Module], Tensor]) -> Output:
    """Return the range of call(module) on the host, by replacing the outputs of a copy's layers by huge noise.

    >>> output_range(nn.Sequential(nn.Linear(2, 8), nn.Tanh()), lambda module: module(torch.zeros(2, 2)))
    'symmetric'
    >>> output_range(nn.Linear(2, 8), lambda module: 0 * module(torch.zeros(2, 2)) + 0.5)
    'linear'
    """
    found = _range_with_noise(module, call, _is_layer)
    if found == "linear":  # a custom layer may apply the activation itself
        with suppress_unless_bug():  # or refuse such weights
            return _range_with_noise(module, call, _is_layer_of_torch)
    return found


def _range_with_noise(
    module: nn.Module, call: Callable[[nn.Module], Tensor], is_replaced: Callable[[nn.Module], bool]
) -> Output:
    """Replace the outputs of some layers by noise, and magnify the parameters outside them."""
    copy = deep_copy(module).cpu()
    layers = [layer for layer in copy.modules() if is_replaced(layer)]
    inside = {parameter for layer in layers for parameter in layer.parameters()}
    outside = [each for each in copy.parameters() if each not in inside and each.is_floating_point()]

    def outputs_of(sign: int, factor: float) -> Tensor:
        with ExitStack() as hooks, torch.no_grad(), own_global_generators(), cuda_as_host():
            seed_global_generators(0)
            for parameter in outside:
                parameter.mul_(factor)
            for layer in layers:
                hooks.enter_context(layer.register_forward_hook(partial(_noise_like, sign * AMPLITUDE)))
            return call(copy).flatten()

    results = outputs_of(1, AMPLITUDE), outputs_of(-1, -1)
    if torch.equal(*results):  # a parameter that starts at zero, such as a gate, may have hidden the noise
        for parameter in outside:
            parameter.data.masked_fill_(parameter == 0, AMPLITUDE)
        results = outputs_of(1, -1), outputs_of(-1, -1)
    values = torch.cat(results) if layers or outside else torch.empty(0)
    values = values[~values.isnan()]
    if not len(values) or values.min() == values.max():  # constant outputs show no activation
        return "linear"
    for output, (low, high) in RANGES.items():
        if values.min() >= low and high / 2 <= values.max() <= high:
            return output
    return "linear"


def _is_layer_of_torch(module: nn.Module) -> bool:
    return _is_layer(module) and type(module).forward.__module__.startswith("torch.")


def _is_layer(module: nn.Module) -> bool:
    """Return whether a module has weights, and no layers inside."""
    if isinstance(module, nn.utils.parametrize.ParametrizationList):
        return False
    return is_parametrized(module) or (not [*module.children()] and bool([*module.parameters()]))


def _noise_like(amplitude: float, layer: nn.Module, inputs: object, outputs: object) -> object:
    return amplitude * torch.randn_like(outputs) if isinstance(outputs, Tensor) else outputs
