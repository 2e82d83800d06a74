"""Prepares the tensors of a network for sampling: loads its weights, and measures its running statistics."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from fedgen.machine.random_generator import evaluating, isolated_rng, seed_rng
from fedgen.parameters import Tensors


def load_into(module: nn.Module, tensors: Tensors) -> None:
    """Copy tensors into the module's parameters and buffers of the same names. The others keep their values."""
    module_tensors: Tensors = dict(module.named_parameters(remove_duplicate=False))
    module_tensors |= module.named_buffers(remove_duplicate=False)
    with torch.no_grad():
        for name, value in tensors.items():
            module_tensors[name].copy_(value)


def measure_buffers(module: nn.Module, batches: Sequence[tuple[Tensor, ...]]) -> Tensors:
    """Update a module's buffers by training-mode passes over these inputs, and return copies of them.

    BatchNorm's statistics from training belong to other weights than the moving average from which samples are drawn.
    They are replaced by the mean over the batches, with dropout off as in sampling.
    """
    original_momenta = {}
    with torch.no_grad(), isolated_rng(), evaluating(module):
        seed_rng(0)
        for layer in module.modules():
            has_buffers = next(layer.buffers(recurse=False), None) is not None
            layer.training = has_buffers
            if isinstance(layer, nn.modules.batchnorm._BatchNorm):
                layer.reset_running_stats()
                original_momenta[layer] = layer.momentum
                layer.momentum = None  # BatchNorm then takes the plain mean
        for inputs in batches:
            module(*inputs)
    for layer, momentum in original_momenta.items():
        layer.momentum = momentum
    return {name: value.clone() for name, value in module.named_buffers()}


def try_channels_last(generator: nn.Module, z: Tensor) -> None:
    """Store kernels with channels last, which halves the time of transposed convolutions, if the module allows it."""
    _set_memory_format(generator, torch.channels_last)
    try:
        generator(z, torch.zeros(len(z), dtype=torch.int64, device=z.device))
    except RuntimeError:  # such as view() of images
        _set_memory_format(generator, torch.contiguous_format)


def _set_memory_format(module: nn.Module, memory_format: torch.memory_format) -> None:
    for value in (*module.parameters(), *module.buffers()):
        if value.dim() == 4:
            value.data = value.data.contiguous(memory_format=memory_format)
