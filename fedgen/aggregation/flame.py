"""FLAME, a defence against backdoors by clustering, clipping and noise."""

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.aggregation.filtering import EXCLUDED, clipped_mean, clipped_shares, cosines, gram_with_model
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Diagnostics, Rows
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.rows import HALF
from fedgen.streams import Streams


@register("rule", "flame")
@dataclass(frozen=True, kw_only=True)
class Flame(BaseRule):
    """FLAME: clips the majority cluster to the median norm, averages it and adds noise. Weights are ignored.

    L = the cluster that HDBSCAN finds among the cosine distances, with min_cluster_size = n // 2 + 1, min_samples = 1;
    S = median_i |g_i| over all rows;  aggregate = mean over L of g_i min(1, S / |g_i|) + N(0, (noise S)^2 I)

    With these parameters, HDBSCAN's cluster is the first one of single linkage that holds a majority, which is how it
    is computed. The paper compares the local models w + g_i; many implementations compare the updates instead. The
    noise is drawn from the experiment's seed, so it gives no differential privacy.

    >>> updates = [[1.0, 0.0], [2.0, 0.0], [3.0, 0.0], [0.0, 1e9]]
    >>> Flame(noise=0.0)(updates, f=1, model=[1.0, 0.0]).aggregate.round(decimals=2).tolist()[1]
    0.0

    Source: T. D. Nguyen et al., FLAME: Taming backdoors in federated learning, arXiv 2101.02281 (2022), algorithm 1.
    """

    noise: Annotated[
        float, Field(ge=0, description="standard deviation of the noise, relative to the median norm (lambda)")
    ] = 0.001
    compare: Annotated[Literal["models", "updates"], Field(description="vectors that are clustered")] = "models"

    display_name = "FLAME"
    classification = Classification("robust", free=("noise", "compare"))

    @property
    def uses_model(self) -> bool:
        return self.compare == "models"

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        gram = gram_with_model(updates, context)
        inner, across = gram[:-1, :-1], gram[-1, :-1]
        compared = inner + (across[:, None] + across) + gram[-1, -1] if self.compare == "models" else inner
        norms = np.sqrt(np.diagonal(inner))
        bound = float(np.median(norms))
        kept = majority_cluster(1 - cosines(compared))
        if not self.noise:
            return clipped_mean(updates, kept, norms, bound)
        noisy = NoisyMean(clipped_shares(kept, norms, bound), self.noise * bound, context.streams, context.round)
        diagnostics = Diagnostics(by_row={EXCLUDED: torch.from_numpy(~kept)})
        return Aggregation(updates.map(noisy).collect()[0], diagnostics=diagnostics)


@dataclass(frozen=True)
class NoisyMean:
    """Maps chunk[n, c] to [1, c]: coefficients[n] @ chunk, plus Gaussian noise that is drawn by round and column."""

    coefficients: Tensor
    deviation: float
    streams: Streams
    round: int

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        wide = chunk.float() if chunk.dtype in HALF else chunk
        noise = self.streams.normal("flame", self.round, torch.tensor([0]), chunk.shape[1], columns.start)
        return (self.coefficients.to(wide) @ wide + self.deviation * noise.to(wide)).to(chunk.dtype)


TIED = 1e-14
"""Cosine distances that differ by less count as equal, because the difference is rounding."""


def majority_cluster(distances: Array) -> Array:
    """Return bool[n], the first cluster of single linkage on distances[n, n] with more than half of the points."""
    n = len(distances)
    first, second = np.triu_indices(n, 1)
    lengths = distances[first, second]
    labels, limit = np.arange(n), np.inf
    for edge in np.argsort(lengths, kind="stable"):
        if lengths[edge] > limit:
            break
        label, other = labels[first[edge]], labels[second[edge]]
        if label != other:
            labels[labels == other] = label
            if np.count_nonzero(labels == label) > n // 2:
                limit = min(limit, lengths[edge] + TIED)
    cluster: Array = labels == np.bincount(labels).argmax()
    return cluster
