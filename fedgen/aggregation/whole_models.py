"""Notices whole models that are passed to a rule which needs their differences from the global model."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from math import ceil

import torch
from torch import Tensor

COLUMNS = 4096
"""The number of coordinates that are examined."""

FEWEST_COLUMNS = 16
"""The number of coordinates below which updates are often parallel by chance."""

CLOSE = 0.3
"""The median distance from the median row, relative to its norm, below which rows count as whole models."""

NOTICEABLE = 0.01
"""The change of the aggregate, relative to that distance, from which a rule depends on the origin."""

WARNING = (
    "the updates are nearly parallel, as whole models are, and this rule depends on the origin, so it is not robust on "
    "them; pass the global model as start, from which it takes the differences, or start=0 if they are differences"
)


def surround(rows: Tensor, model: Tensor) -> bool:
    """Return whether rows[n, d] lie close to the global model[d], which differences from it do not."""
    sample, reference = _examined_columns(rows), _examined_columns(model)
    distance = (sample - reference).norm(dim=1).quantile(0.5)
    return len(reference) >= FEWEST_COLUMNS and bool(distance < CLOSE * reference.norm())


def needs_differences(rule: Callable[[Tensor], Tensor], rows: Tensor) -> bool:
    """Return whether rows[n, d] look like whole models, and the rule's result changes if the origin moves to them."""
    sample = _examined_columns(rows)
    centre = sample.median(0).values
    spread = (sample - centre).norm(dim=1).quantile(0.5)
    if len(centre) < FEWEST_COLUMNS or not 0 < spread < CLOSE * centre.norm():
        return False
    try:
        with warnings.catch_warnings(action="ignore"):
            change = rule(sample) - (rule(sample - centre) + centre)
    except ValueError:  # it needs more than rows, such as a root update
        return False
    return bool(change.norm() > NOTICEABLE * spread)


def _examined_columns(values: Tensor) -> Tensor:
    return values[..., :: ceil(values.shape[-1] / COLUMNS)].to("cpu", torch.float64)
