"""Prepares the tensors of a network for sampling: loads its weights, and measures its running statistics."""

from collections.abc import Container, Sequence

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


def track_statistics(module: nn.Module, among: Container[str] | None = None) -> set[str]:
    """Give running statistics to the BatchNorm layers that keep none, and return the names of the new buffers.

    Such a layer normalises by its batch even in evaluation mode, so a batch of one class would lose its class. With
    `among`, only layers whose statistics are among these names get them.
    """
    layers = {
        f"{path}." if path else "": layer
        for path, layer in module.named_modules(remove_duplicate=False)
        if isinstance(layer, nn.modules.batchnorm._BatchNorm) and layer.running_mean is None
    }
    added: set[str] = set()
    for prefix, layer in layers.items():
        if among is None or f"{prefix}running_mean" in among:
            like = next(module.parameters())
            layer.running_mean, layer.running_var = (
                like.new_zeros(layer.num_features),
                like.new_ones(layer.num_features),
            )
            layer.num_batches_tracked = like.new_zeros((), dtype=torch.int64)
            layer.track_running_stats = True
            added |= {prefix + name for name, _ in layer.named_buffers(recurse=False)}
    return added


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
