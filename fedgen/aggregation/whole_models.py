"""Notices whole models that are passed to a rule which needs their differences from the global model."""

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

CUSTOM_WARNING = (
    "the updates are nearly parallel, as whole models are, and a rule that uses their norms or angles is not robust on "
    "them; pass the global model as start, or start=0 if they are differences or your rule ignores the origin"
)


def surround(rows: Tensor, model: Tensor) -> bool:
    """Return whether rows[n, d] lie close to the global model[d], which differences from it do not."""
    sample, reference = _examined_columns(rows), _examined_columns(model)
    distance = (sample - reference).norm(dim=1).quantile(0.5)
    return len(reference) >= FEWEST_COLUMNS and bool(distance < CLOSE * reference.norm())


def look_like_models(rows: Tensor) -> bool:
    """Return whether rows[n, d] differ, but by much less than their norms."""
    centre, spread = _centre_and_spread(_examined_columns(rows))
    return len(centre) >= FEWEST_COLUMNS and bool(0 < spread < CLOSE * centre.norm())


def needs_differences(rule: Callable[[Tensor], Tensor], rows: Tensor) -> bool:
    """Return whether rows[n, d] look like whole models, and the rule's result changes if the origin moves to them."""
    if not look_like_models(rows):
        return False
    sample = _examined_columns(rows)
    centre, spread = _centre_and_spread(sample)
    try:
        with warnings.catch_warnings(action="ignore"):
            change = rule(sample) - (rule(sample - centre) + centre)
    except ValueError:  # it needs more than rows, such as a root update
        return False
    return bool(change.norm() > NOTICEABLE * spread)


def _centre_and_spread(sample: Tensor) -> tuple[Tensor, Tensor]:
    centre = sample.median(0).values
    return centre, (sample - centre).norm(dim=1).quantile(0.5)


def _examined_columns(values: Tensor) -> Tensor:
    return values[..., :: ceil(values.shape[-1] / COLUMNS)].to("cpu", torch.float64)
