"""Collects what a rule reports on single gossip inboxes into tensors with one row per inbox."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts import Diagnostics
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors


def measure_trust(byzantine: Tensor, coefficients: Tensor | None) -> dict[str, float]:
    """Return the mean coefficients of the honest and of the Byzantine senders, bool[n], as multiples of 1 / n."""
    if coefficients is None:
        return {}
    shares = coefficients.numpy(force=True)
    is_byzantine = byzantine.numpy()
    groups = {"honest": shares[~is_byzantine], "byzantine": shares[is_byzantine]}
    return {name: float(group.sum()) / len(group) * len(shares) for name, group in groups.items() if len(group)}


def stack_diagnostics(inboxes: Sequence[Diagnostics]) -> Diagnostics:
    """Stack the diagnostics of k inboxes. Values per row are dropped, because inboxes differ in size."""
    return Diagnostics(
        scalars=_stack_tensors([inbox.scalars for inbox in inboxes]),
        by_weight=_stack_tensors([inbox.by_weight for inbox in inboxes]),
    )


def stack_scores(inboxes: Sequence[dict[str, float]]) -> Diagnostics:
    """Stack the scores of k inboxes to float64[k], with NaN for inboxes that lack the name."""
    scalars = {}
    for name in dict.fromkeys(name for scores in inboxes for name in scores):
        scalars[name] = torch.from_numpy(np.array([scores.get(name, np.nan) for scores in inboxes]))
    return Diagnostics(scalars=scalars)


def _stack_tensors(inboxes: Sequence[Tensors]) -> Tensors:
    """Stack values to {name: float64[k, ...]}, with NaN for inboxes that lack the name."""
    stacked = {}
    for name in dict.fromkeys(name for values in inboxes for name in values):
        shape = next(values[name].shape for values in inboxes if name in values)
        missing = torch.full(shape, torch.nan, dtype=torch.float64)
        stacked[name] = torch.stack([on_host(values.get(name, missing)).double() for values in inboxes])
    return stacked
