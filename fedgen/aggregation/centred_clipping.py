"""Centred clipping: clips each update's difference from a centre to a radius."""

from dataclasses import dataclass, replace
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import GramRule, Weighing, squared_distances
from fedgen.aggregation.geometric_median import weiszfeld
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Context, GramWeights, Rows
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.rows import Append


@register("rule", "centred_clipping")
@dataclass(frozen=True, kw_only=True)
class CentredClipping(GramRule):
    """Centred clipping: moves a centre by the mean of the clipped differences to it. Weights are ignored.

    v <- v + 1/n sum_i (g_i - v) min(1, r / |g_i - v|), `iterations` times, r = `radius`, or the median |g_i - v| where
    not given;  aggregate = v;  n >= 2 f + 1

    >>> rule = CentredClipping()
    >>> rule([[0.0], [1.0], [2.0], [3.0], [1e9]], f=1).aggregate.round(decimals=2).tolist()
    [2.0]

    Source: S. P. Karimireddy, L. He, M. Jaggi, Learning from history for Byzantine robust optimization,
    arXiv 2012.10333 (2021), algorithm 2, whose centre is the last aggregate, 0 in the first round, and whose radius is
    a number. By default the centre is the geometric median and the radius follows the rows, so that there is nothing to
    tune.
    """

    centre: Annotated[
        Literal["geometric_median", "last"],
        Field(description="initial centre: computed from this round's updates, or the last aggregate"),
    ] = "geometric_median"
    radius: Annotated[
        float | None, Field(gt=0, description="clipping radius; default: the median distance to the centre")
    ] = None
    iterations: Annotated[int, Field(ge=1, description="number of clipping iterations")] = 1

    classification = Classification("robust", free=("centre", "radius", "iterations"))
    impaired_by = ("changing_directions",)

    def gram_weights(self) -> GramWeights | None:
        """Return None if the centre is the last aggregate, which the Gram matrix lacks."""
        return None if self.centre == "last" else super().gram_weights()

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        distances = squared_distances(gram)
        n = len(gram)
        if self.centre == "last":  # the appended last row
            return Weighing(self._move_centre(distances, np.eye(n)[-1], n - 1))
        return Weighing(self._move_centre(distances, weiszfeld(distances), n))

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        if self.centre != "last":
            return super().aggregate(updates, weights, context)
        last = context.memory.get("last", torch.zeros(updates.size))
        among = super().aggregate(updates.map(Append(last)), weights, context)
        return replace(among, coefficients=None, memory={"last": among.aggregate})

    def _move_centre(self, distances: Array, centre: Array, pulling: int) -> Array:
        """Return the centre's coefficients after the iterations over the first `pulling` rows."""
        for _ in range(self.iterations):
            mixed = distances @ centre
            lengths = np.sqrt(np.maximum(mixed - 0.5 * (centre @ mixed), 0))[:pulling]
            radius = np.median(lengths) if self.radius is None else self.radius
            shares = np.minimum(1, np.divide(radius, lengths, out=np.ones(pulling), where=lengths > 0)) / pulling
            centre = centre * (1 - shares.sum())
            centre[:pulling] += shares
        return centre
