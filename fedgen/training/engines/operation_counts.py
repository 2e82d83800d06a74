"""Counts what a model computes in a training pass, to choose its engine and the size of its blocks."""

import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.custom.bugs import raise_if_bug
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.hub.task_modules import LanguageModel
from fedgen.models.model import Model
from fedgen.models.tensor_kinds import tensor_of

PASSES = 3
"""The cost of a training pass in forward passes; the backward pass takes two products for each forward one."""

SEQUENCES = (nn.RNNBase, nn.MultiheadAttention)
"""Layers that multiply each position of a sequence with all of their weights."""

TRIED_ALONE = 2
"""The number of samples on which operations are counted."""


def count_conv_operations(model: Model, x: Tensor) -> float:
    """Count the operations of the convolutions in a training pass over one sample; 0 if the module fails."""
    return PASSES * _sum_over_layers(model, x, {_ConvNd: _conv_operations})


def count_operations(model: Model, x: Tensor, y: Tensor | None = None) -> float:
    """Count the operations of all products with weights in a training pass over one sample."""

    def count_products(layer: nn.Module, output: Tensor | tuple[Tensor, ...]) -> float:
        rows = output if isinstance(output, Tensor) else output[0]
        return 2.0 * sum(map(Tensor.numel, layer.parameters())) * rows[..., 0].numel() / TRIED_ALONE

    counts: dict[type[nn.Module], Callable[..., float]] = {_ConvNd: _conv_operations}
    counts |= dict.fromkeys((nn.Linear, *SEQUENCES), count_products)
    if isinstance(model.skeleton, LanguageModel):  # every token costs the same, and a whole sample takes seconds
        return PASSES * x.shape[-1] * _sum_over_layers(model, x[:TRIED_ALONE][..., :1], counts)
    return PASSES * _sum_over_layers(model, x, counts, y, partial(_run_turns, model) if model.alternates else None)


def _run_turns(model: Model, module: nn.Module, x: Tensor, y: Tensor | None) -> None:
    """Pass a batch through every turn of a module that computes its own losses, such as a GAN."""
    assert y is not None
    for turn in model.objectives:
        drawn = torch.full((len(x), turn.normals + turn.uniforms), 0.5, device=x.device)  # valid for both kinds
        turn.losses(module, x, y, drawn)


def _conv_operations(layer: nn.Module, output: Tensor) -> float:
    weight = tensor_of(layer, "weight")  # under LoRA, it is no parameter
    return 2.0 * output[0].numel() * weight[0].numel()


def normalises_planes(model: Model, x: Tensor) -> bool:
    """Return whether images train faster channels-first, which favours GroupNorm but slows pooling."""
    if not model.channels_last:
        return False

    def numbers(layer: nn.Module, output: Tensor) -> float:
        return float(output[0].numel())

    def pooling_cost(layer: nn.Module, output: Tensor) -> float:
        return -4 * 4 * numbers(layer, output)  # most pools make one number of four

    return (
        _sum_over_layers(model, x, {nn.GroupNorm: numbers, nn.MaxPool2d: pooling_cost, nn.AvgPool2d: pooling_cost}) > 0
    )


@skipped_when_debugging(0.0)
def _sum_over_layers(
    model: Model,
    x: Tensor,
    counts: Mapping[type[nn.Module], Callable[[nn.Module, Tensor], float]],
    y: Tensor | None = None,
    run: Callable[[nn.Module, Tensor, Tensor | None], None] | None = None,
) -> float:
    """Sum counts[type](layer, output) over the layers of a forward pass, or of `run`; 0 if the module fails."""
    if not any(isinstance(part, tuple(counts)) for part in model.skeleton.modules()):
        return 0.0
    total = 0.0

    def add(count: Callable[[nn.Module, Tensor], float], layer: nn.Module, inputs: object, output: Tensor) -> None:
        nonlocal total
        total += count(layer, output)

    with model.trial_module() as module, ExitStack() as hooks:  # which are removed, as modules may share their layers
        for part in module.modules():
            for kind, count in counts.items():
                if isinstance(part, kind):
                    hooks.enter_context(part.register_forward_hook(partial(add, count)))
        try:
            with isolated_rng(), torch.no_grad(), warnings.catch_warnings():
                warnings.simplefilter("ignore")
                few = x[:TRIED_ALONE].to(model.device), None if y is None else y[:TRIED_ALONE].to(model.device)
                (run or model.run)(module, *few)
        except Exception:  # training reports a module that fails
            raise_if_bug()
            return 0.0
    return total
