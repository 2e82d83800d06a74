"""The rule `voices`: a weighted geometric median in which colluding updates share one vote."""

from dataclasses import dataclass
from typing import Annotated

import numpy as np
from pydantic import Field

from fedgen.aggregation.base import BatchedGramRule, Weighing, centred_by, diagonals, squared_distances
from fedgen.aggregation.geometric_median import iteration_limit, weiszfeld
from fedgen.aggregation.long_updates import ALIGNED, direction_offsets
from fedgen.basics.classification import Classification
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register

NEAR = 1e-3
"""The distance from the centre, in median distances, below which a row has no direction."""

Far = Annotated[float, Field(gt=1, description="distance beyond which an update is ignored, in median distances")]


@register("rule", "voices")
@dataclass(frozen=True, kw_only=True)
class Voices(BatchedGramRule):
    """Weighted geometric median that down-weights updates which deviate in the same direction (collusion).

    Honest deviations from the centre are nearly orthogonal; attackers must agree on a direction to move it.
    z = the geometric median, r = median_i |g_i - z|, s = `radius` r max(0, 1 - 5/2 f / n), y = z;  twice:
    e_i = g_i - y, v_i = 1 / sum_j max(0, cos(e_i, e_j))^2, but 0 where |e_i| > `far` * median_j |e_j|,
    y = argmin_y sum_i v_i sqrt(|g_i - y|^2 + s^2)
    aggregate = z + (y - z) min(1, r / |y - z|).  Weights are ignored;  n >= 2 f + 1

    The second time, y is nearer to the honest rows, and attackers deviate more alike.  Within s, rows pull as on a
    mean, so that little is lost without an attack.  Beyond s, their pull no longer grows: that limits attackers, but
    also honest clients with unusual data.  No attack can move the aggregate farther from z than half of the rows are;
    so it has a bound, as z has one.  With m the mean of the honest rows H, and q = f / n:
    |aggregate - m| <= 4 (1 - q) / (1 - 2 q) * mean_H |g_i - m| + max_H |g_i - m|

    Two options serve clients that take different numbers of local steps. With `spare_aligned`, `far` does not apply
    to rows whose direction agrees with the others better than is typical, as that of a large client does. `rescale`
    makes up for the short steps of small clients, which a mean weighted by samples would hardly count. With the
    coefficients c from above, and L = the (f + 1)-th largest |g_i|, it multiplies the aggregate by L / sum_i c_i |g_i|.
    The bound above then holds for the aggregate before this factor, and the result is no longer than an honest row.
    Rows with appended tensors, such as control variates, are not rescaled.

    >>> honest = [[1.0, 0.0, 0.0], [0.0, 1.0, 0.0], [0.0, 0.0, 1.0], [-1.0, -1.0, -1.0], [0.2, -0.3, 0.1]]
    >>> voices = Voices()([*honest, [3.0, 3.0, 0.0], [3.0, 3.0, 0.1]], f=2).diagnostics.by_row["voice"]
    >>> sorted(voices.argsort()[:2].tolist())
    [5, 6]

    Source: fedgen's own rule.
    """

    far: Far = 8.0
    radius: Annotated[
        float,
        Field(ge=0, allow_inf_nan=False, description="factor of the distance within which updates are averaged"),
    ] = 1.0
    spare_aligned: Annotated[
        bool,
        Field(description="do not ignore a distant update whose direction agrees well with the others"),
    ] = False
    rescale: Annotated[
        bool,
        Field(description="scale the aggregate as if all updates had the (f + 1)-th largest norm"),
    ] = False

    classification = Classification("robust", free=("far", "radius", "spare_aligned", "rescale"))

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        n = grams.shape[1]
        distances = squared_distances(grams)
        iterations = iteration_limit(context)
        median = centre = weiszfeld(distances, iterations=iterations)
        reach = np.median(np.sqrt(diagonals(centred_by(distances, median)).clip(0)), axis=1)
        radius = self.radius * max(1 - 2.5 * context.f / n, 0) * reach
        spared = np.zeros(median.shape, dtype=bool)
        if self.spare_aligned and n > 2:
            spared = direction_offsets(grams, context.f) < ALIGNED
        for _ in range(2):
            voices = self._voices(centred_by(distances, centre), spared)
            centre = weiszfeld(distances, iterations=iterations, weights=voices, start=centre, radius=radius)
        step = centre - median
        length = np.sqrt(np.maximum(-0.5 * np.vecdot(np.vecmat(step, distances), step), 0))
        fraction = np.minimum(1, np.divide(reach, length, out=np.ones_like(reach), where=length > 0))
        coefficients = np.where(length[:, None] > 0, median + step * fraction[:, None], centre)
        if self.rescale and not context.layout.appended:
            coefficients = _rescale(coefficients, np.sqrt(diagonals(grams)), context.f)
        return Weighing(coefficients, {"voice": voices})

    def _voices(self, deviations: Array, spared: Array) -> Array:
        """Return weights float64[k, n] that sum to 1, from the Gram matrices [k, n, n] of the deviations e_i."""
        lengths = np.sqrt(diagonals(deviations).clip(0))
        typical = np.median(lengths, axis=1, keepdims=True)
        sizes = np.maximum(lengths, NEAR * typical)
        sizes = sizes[:, :, None] * sizes[:, None, :]
        alike = np.divide(deviations, sizes, out=np.zeros_like(deviations), where=sizes > 0).clip(0, 1)
        diagonals(alike)[...] = 1
        voices: Array = 1 / np.square(alike).sum(2)
        voices[(lengths > self.far * typical) & ~spared] = 0
        voices /= voices.sum(1, keepdims=True)
        return voices


def _rescale(coefficients: Array, norms: Array, f: int) -> Array:
    """Scale coefficients[k, n] so that their weighted sums of norms[k, n] are the (f + 1)-th largest norms."""
    combined = np.vecdot(np.abs(coefficients), norms)
    factors = np.divide(np.sort(norms)[:, -f - 1], combined, out=np.ones_like(combined), where=combined > 0)
    scaled: Array = coefficients * factors[:, None]
    return scaled


@register("rule", "auto")
@dataclass(frozen=True, kw_only=True)
class AutoRule(BatchedGramRule):
    """The default defence against an unknown attack: `voices`; a run adds `history`, worker momentum and f.

    fedgen/federation/defaults/auto_rule.py puts `voices` in its place, with the settings that it needs.

    Source: fedgen's own combination of `voices`, `history` and `worker_momentum`.
    """

    far: Far = 8.0

    classification = Classification("robust", free=("far",))

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        return Voices(far=self.far, spare_aligned=True).weigh_batch(grams, context)
