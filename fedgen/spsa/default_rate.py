"""Chooses SPSA's default learning rate.

Steps along K random directions are stable while the rate stays below about 2 K / trace(H), for the Hessian H of the
loss. The choice reads no data, and takes that trace to grow with the square root of the number of trained weights d.
This is an empirical rule, which docs/benchmarks/spsa.md measures.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from typing import Any

from torch import nn

LARGEST_RATE = 0.1
"""The default of SGD, which SPSA approaches with many directions."""

RATE_PER_DIRECTION = 0.025
"""The rate is this multiple of K / sqrt(d)."""

TRANSFORMER_RATE = 2.5e-5
"""The largest rate per direction for a Hugging Face model, whose loss is sharp however few of its weights train."""


def choose_rate(parameters: Mapping[str, Any], module: nn.Module, clients: int) -> float:
    """Return the rate for the method's parameters and the clients of a round, rounded to two digits.

    >>> choose_rate({"shared": False, "group": 1, "samples": 2}, nn.Linear(999, 10), clients=4)
    0.002
    """
    groups = 1 if parameters["shared"] else max(1, clients // parameters["group"])
    directions = groups * parameters["samples"]
    weights = sum(weight.numel() for weight in module.parameters() if weight.requires_grad)
    rate = min(LARGEST_RATE, RATE_PER_DIRECTION * directions / sqrt(max(1, weights)))
    if any(type(layer).__module__.startswith("transformers.") for layer in module.modules()):
        rate = min(rate, TRANSFORMER_RATE * directions)
    return float(f"{rate:.2g}")
