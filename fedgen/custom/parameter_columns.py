"""Hides the running statistics, such as BatchNorm's, from the updates that a custom rule or attack gets."""

import torch
from torch import Tensor

from fedgen.parameters import Layout


def parameter_columns(rows: Tensor, layout: Layout) -> Tensor:
    """Return a copy of rows[n, d] without the columns of the running statistics."""
    statistics = layout.statistics_slice
    return torch.cat([rows[:, : statistics.start], rows[:, statistics.stop :]], dim=1)


def all_columns(rows: Tensor, layout: Layout) -> Tensor:
    """Invert `parameter_columns`, with zeros for the running statistics."""
    statistics = layout.statistics_slice
    zeros = rows.new_zeros(len(rows), statistics.stop - statistics.start)
    return torch.cat([rows[:, : statistics.start], zeros, rows[:, statistics.start :]], dim=1)


def parameter_shapes(layout: Layout) -> dict[str, torch.Size]:
    """Return the shapes of the tensors in `parameter_columns`."""
    return {name: torch.Size(shape) for name, shape in layout.shapes.items() if name not in layout.statistics}
