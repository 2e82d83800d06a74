"""CS+, which clips the neighbours' differences from a peer's model to a radius that follows them."""

from dataclasses import dataclass

import numpy as np

from fedgen.aggregation.base import BatchedGramRule, Weighing, diagonals
from fedgen.basics.classification import Classification
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register


@register("rule", "cs_plus")
@dataclass(frozen=True, kw_only=True)
class ClippedSum(BatchedGramRule):
    """CS+, for gossip: mean of the updates, of which the 2 f longest are clipped to the next one. Weights are ignored.

    aggregate = 1/n sum_i g_i min(1, r / |g_i|), r = the (2 f + 1)-th largest |g_i|;  n >= 2 f + 1

    In gossip, the rows are differences from the receiver's model, and 1 - gossip.self_weight is n times the paper's
    communication step.

    >>> ClippedSum()([[1.0], [-2.0], [4.0], [1e9]], f=1).aggregate.tolist()
    [0.75]

    Source: R. Gaucher, A. Dieuleveut, H. Hendrikx, Unified breakdown analysis for Byzantine robust gossip, arXiv
    2410.10418 (2024), CS+-RG with equal edge weights. The radius is that of the authors' code.
    """

    display_name = "CS+"
    without_f = "mean"
    classification = Classification("robust")

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        n = grams.shape[1]
        norms = np.sqrt(diagonals(grams))
        radii = np.sort(norms)[:, max(n - 1 - 2 * context.f, 0), None]
        return Weighing(np.divide(radii, norms, out=np.ones_like(norms), where=norms > radii) / n)
