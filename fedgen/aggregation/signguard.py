"""SignGuard, which filters updates by their norms and by the statistics of their signs."""

from dataclasses import dataclass
from typing import Annotated

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BaseRule, check_finite
from fedgen.aggregation.filtering import clipped_mean
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Rows
from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.rows import inside


@register("rule", "signguard")
@dataclass(frozen=True, kw_only=True)
class SignGuard(BaseRule):
    """SignGuard: clipped mean of the updates with a usual norm and usual sign statistics. Weights are ignored.

    M = median_i |g_i|;  L = the i with lower <= |g_i| / M <= upper that are in the largest mean-shift cluster of the
    fractions of positive, zero and negative coordinates;  aggregate = mean over L of g_i min(1, M / |g_i|); zero if L
    is empty

    This is the plain variant, without a similarity feature. As in the authors' code, the signs are counted in a random
    run of consecutive coordinates, each fraction is divided by its maximum, and the bandwidth is the mean distance to
    the (n // 2)-th nearest point. Mean shift starts from every point, where their code starts from a grid. Fewer than
    four rows are not clustered.

    Source: J. Xu, S.-L. Huang, L. Song, T. Lan, Byzantine-robust federated learning through collaborative malicious
    gradient filtering, arXiv 2109.05872 (2022), algorithm 2.
    """

    lower: Annotated[float, Field(ge=0, lt=1, description="smallest norm, relative to the median")] = 0.1
    upper: Annotated[float, Field(gt=1, description="largest norm, relative to the median")] = 3.0
    share: Annotated[float, Field(gt=0, le=1, description="fraction of the coordinates whose signs are counted")] = 0.1

    display_name = "SignGuard"
    classification = Classification("robust", free=("lower", "upper", "share"))
    impaired_by = ("different_coordinates",)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        norms = updates.norms().numpy()
        check_finite(np.isfinite(norms))
        median = float(np.median(norms))
        kept = (norms >= self.lower * median) & (norms <= self.upper * median)
        if len(norms) >= 4:
            counts = torch.stack(list(updates.map(SignCounts(self.window(context))).each(on_host))).sum(0).numpy()
            kept &= largest_cluster(counts / np.maximum(counts.max(0), 1))
        return clipped_mean(updates, kept, norms, median)

    def window(self, context: Context) -> Columns:
        """Draw the columns whose signs are counted in this round."""
        size = context.layout.parameters.stop
        width = max(1, int(self.share * size))
        first = context.streams.seed_for("signguard", round=context.round) % max(1, size - width + 1)
        return slice(first, first + width)


@dataclass(frozen=True)
class SignCounts:
    """Maps chunk[n, c] to int64[n, 3], the numbers of positive, zero and negative values inside the window."""

    window: Columns

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        part = chunk[:, inside(self.window, columns)]
        return torch.stack([(part > 0).sum(1), (part == 0).sum(1), (part < 0).sum(1)], dim=1)


def largest_cluster(points: Array) -> Array:
    """Return bool[n], the largest flat-kernel mean-shift cluster of points[n, k], within the bandwidth of its mode."""
    ordered = points[np.lexsort(points.T)]  # so that rounding does not depend on the order of the clients
    bandwidth = np.sort(_distances(ordered, ordered), axis=1)[:, len(points) // 2 - 1].mean() + 1e-12
    modes, support = ordered.copy(), np.zeros(len(points), np.int64)
    moving = np.arange(len(points))
    for _ in range(300):
        near = _distances(modes[moving], ordered) <= bandwidth
        support[moving] = near.sum(1)
        shifted = (near[:, :, None] * ordered).sum(1) / support[moving, None]
        steps = np.linalg.norm(shifted - modes[moving], axis=1)
        modes[moving] = shifted
        moving = moving[steps > 1e-3 * bandwidth]
        if not len(moving):
            break
    modes = modes[np.lexsort([*modes.T[::-1], support])[::-1]]
    centres = modes[:0]
    while len(modes):
        centres = np.concatenate([centres, modes[:1]])
        modes = modes[_distances(modes, modes[:1])[:, 0] > bandwidth]
    distances = _distances(points, centres)
    labels, assigned = distances.argmin(1), distances.min(1) <= bandwidth
    cluster: Array = assigned & (labels == np.bincount(labels[assigned]).argmax())
    return cluster


def _distances(first: Array, second: Array) -> Array:
    distances: Array = np.linalg.norm(first[:, None] - second, axis=2)
    return distances
