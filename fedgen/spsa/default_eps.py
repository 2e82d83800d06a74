"""Chooses the default size of SPSA's perturbation, `eps`, from the precision and from what is trained.

A forward pass in 16 bits rounds every activation to about three digits, so two losses differ mostly by rounding unless
the perturbation moves the activations by much more than that. How far it moves them depends on the layer. The *gain*
of a layer is the root mean square by which its outputs change, per unit of eps, for inputs of size 1.

The choice reads only the structure of the model, so it is the same on every machine and reveals nothing about the data.
"""

from collections.abc import Iterator
from math import prod, sqrt
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.models.lora import LowRankUpdate, Spread
from fedgen.training.trainer import Trainer

FLOAT32_EPS = 1e-3
"""The default in float32, as in MeZO (arXiv 2305.17333). It is also the smallest default in 16 bits."""

OUTPUT_CHANGE = 0.065
"""The change of a layer's outputs to aim for in 16 bits. It balances rounding noise against the loss's curvature."""


def has_low_precision(trainer: Trainer) -> bool:
    """Return whether forward passes round to fewer bits than float32, by the settings or by the module's weights."""
    model = trainer.model
    if trainer.precision != "float32" or model.frozen_dtype != torch.float32:
        return True
    return any(weight.element_size() < 4 for weight in model.skeleton.parameters())


def choose_eps(trainer: Trainer) -> float:
    """Return the default eps, rounded to two digits."""
    if not has_low_precision(trainer):
        return FLOAT32_EPS
    gains = sorted(_list_gains(trainer.model.skeleton))
    # The upper quartile ignores the small gains of normalisation layers in a model that is trained in full, and the
    # large gain of a fully trained head on top of adapters.
    gain = gains[3 * (len(gains) - 1) // 4]
    return max(FLOAT32_EPS, float(f"{OUTPUT_CHANGE / gain:.2g}"))


def _list_gains(module: nn.Module) -> Iterator[float]:
    """Yield the gain of each trained layer in a module."""
    if not any(weight.requires_grad for weight in module.parameters()):
        return
    if lora_gain := find_lora_gain(module):
        yield lora_gain
    elif isinstance(module, Spread):
        yield _compute_weight_gain(module.signs)
    else:
        trained_weights = [weight for weight in module.parameters(recurse=False) if weight.requires_grad]
        if trained_weights:
            yield max(map(_compute_weight_gain, trained_weights))
        for child in module.children():
            yield from _list_gains(child)


def find_lora_gain(layer: Any) -> float | None:
    """Return the gain of a LoRA adapter of fedgen or of peft; None for any other layer."""
    if isinstance(layer, LowRankUpdate):
        return _compute_adapter_gain(layer.scale, rank=len(layer.a))
    if isinstance(getattr(layer, "scaling", None), dict) and hasattr(layer, "lora_A"):  # it may have several adapters
        return max(_compute_adapter_gain(layer.scaling[name], rank) for name, rank in layer.r.items())
    return None


def _compute_weight_gain(weight: Tensor) -> float:
    """Return the square root of the number of inputs that each output sums; 1 for a vector."""
    return sqrt(prod(weight.shape[1:]))


def _compute_adapter_gain(scale: float, rank: int) -> float:
    """Return the gain of LoRA at its start, where B is zero and the rows of A have a squared norm of about 1/3."""
    return scale * sqrt(rank / 3)
