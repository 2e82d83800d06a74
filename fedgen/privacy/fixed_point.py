"""Fixed-point encoding for secure aggregation. Inputs are added as integers, so that masks cancel exactly."""

import torch
from torch import Tensor

GRID_BITS = 32
"""The number of fractional bits, which is about as fine as a model's weights in float32."""

STEP = 2.0**-GRID_BITS

LARGEST = 2.0 ** (62 - GRID_BITS)
"""The largest absolute value of a sum."""


def on_grid(rows: Tensor, weights: Tensor) -> Tensor:
    """Return the weighted sum of rows[n, d] as int64[d] modulo 2^64, rounding each weighted row separately."""
    total = torch.zeros(rows.shape[1], dtype=torch.int64, device=rows.device)
    for row, weight in zip(rows, weights.tolist(), strict=True):
        steps = (row.double() * weight * 2.0**GRID_BITS).round_()
        total += steps.nan_to_num_(0.0).clamp_(-(2.0**62), 2.0**62).long()  # only Byzantine clients exceed this
    return total


def off_grid(total: Tensor) -> Tensor:
    """Decode a fixed-point sum to float64[d]. A float64 sum is returned unchanged."""
    return total if total.dtype == torch.float64 else total.double() * STEP


def too_large(row: Tensor, weight: float, clients: int) -> str:
    """Return a message if a client's weighted row[d] could overflow the sum, else ""."""
    largest = float(row.abs().max()) * abs(weight) if len(row) else 0.0
    if largest <= LARGEST / clients:
        return ""
    return f"a number times its weight is {largest:.3g}, and secure aggregation has room for {LARGEST / clients:.3g}"
