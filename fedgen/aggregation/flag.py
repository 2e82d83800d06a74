"""The Flag Aggregator: projects the updates onto the subspace that explains them best.

The steps of the paper's algorithm 1:

1. Normalise the updates: `Flag.weigh_batch`. It needs only their inner products.
2. Fit the subspace to them (equation 5): `flag_subspace.py`.
3. Project the sum of the updates onto it: `Flag.weigh_batch` returns that projection as a coefficient per update.

The rule weighs k sets of n updates at once, such as the inboxes of gossip peers.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedgen.aggregation.base import BatchedGramRule, Weighing, diagonals
from fedgen.aggregation.flag_subspace import EPSILON as EPSILON  # users import it from here
from fedgen.aggregation.flag_subspace import FittedSubspace, SubspaceFit
from fedgen.aggregation.normalised_mean import inverse
from fedgen.aggregation.voices import Voices
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.settings.idle import unless, without

Form = Annotated[
    Literal["unit", "paper", "weighted"],
    Field(description="what is projected: normalised updates, the updates themselves, or a robustly weighted sum"),
]


@register("rule", "flag")
@dataclass(frozen=True, kw_only=True)
class Flag(BatchedGramRule):
    """Flag aggregator: projects the updates onto a subspace fitted by iteratively reweighted least squares.

    For n updates g_i, x_i = g_i / |g_i|, and the orthonormal basis Y[d, m] of the subspace, with m = `rank`:

        form "paper":     aggregate = Y Y^T sum_i g_i / n
        form "unit":      aggregate = Y Y^T sum_i x_i / n * median |g_i|, or Y Y^T sum_i x_i / m with length = "unit"
        form "weighted":  aggregate = Y Y^T sum_i s_i x_i * median |g_i|, over the updates with s_i > 0

    Form "paper" is the paper's update. Like the mean, it follows a Byzantine update with a large norm.

    Form "unit" follows the authors' code, and rescales the result unless length = "unit". Normalising bounds an
    attacker's update, but the attacker still counts as much as an honest client, and the subspace favours updates that
    agree with each other.

    Form "weighted" is fedgen's own. The s_i sum to 1 and come from the rule `voices`: a distant update gets 0, and
    updates that deviate in the same direction share the weight of one. Like the authors' code, this form fits the
    subspace once, because reweighting drops honest updates. Only its result depends on f.

    All forms need n >= 2 f + 1, and ignore the clients' aggregation weights. The paper advises regularisation = n. That
    removes the direction that the updates have in common, so the default is 0. The diagnostic `value` is the fraction
    of each update that Y explains.

    >>> Flag()([[2.0, 0.0], [2.0, 0.0], [2.0, 0.0]]).aggregate.round(decimals=9).tolist()
    [2.0, 0.0]

    Source: H. Almasi et al., Flag Aggregator: Scalable distributed training under failures and augmented losses using
    convex optimization, arXiv 2302.05865 (ICLR 2024), equation 5 and algorithm 1.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        unless("form", "unit", "length"),  # `length` acts only with form = "unit"
        without("regularisation", "pairs"),  # `pairs` acts only with a regularisation
        NoEffect(
            ("iterations",), ", as {form} fits the subspace once", when=lambda values: values["form"] == "weighted"
        ),
    )
    form: Form = "unit"
    length: Annotated[
        Literal["median", "unit"],
        Field(
            description="norm of the result of form 'unit': the median update norm, or a fixed norm as in the paper's "
            "code"
        ),
    ] = "median"
    rank: Annotated[int | None, Field(ge=1, description="dimension m of the subspace; default: ceil((n + 1) / 2)")] = (
        None
    )
    iterations: Annotated[int, Field(ge=1, description="maximum number of reweighted least-squares iterations")] = 5
    regularisation: Annotated[float, Field(ge=0, description="lambda, weight of the term for pairs of updates")] = 0.0
    pairs: Annotated[
        Literal["paper", "code"], Field(description="weighting of that term, as in the paper or in its code")
    ] = "paper"

    display_name = "Flag"
    classification = Classification("robust", free=("form", "length", "rank", "iterations", "regularisation", "pairs"))

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        """Return the coefficients [k, n] with which each set of updates sums to its aggregate.

        grams[k, n, n] has the inner products of the updates g_i, and `cosines` those of the x_i. A vector is passed to
        `FittedSubspace.project` as its inner products with the x_i, which for sum_j c_j x_j are cosines @ c. The
        projection comes back as coefficients of the x_i, which `inverse_norms` turns into those of the g_i.
        """
        norms = np.sqrt(diagonals(grams))
        inverse_norms = inverse(norms)  # 0 for an update of zeros
        cosines = grams * inverse_norms[:, :, None] * inverse_norms[:, None, :]
        if self.form == "paper":
            return self._project_updates(cosines, norms, inverse_norms)
        if self.form == "unit":
            return self._project_unit_vectors(cosines, norms, inverse_norms)
        shares = Voices().weigh_batch(grams, context).by_row["voice"]  # the s_i
        return self._project_weighted_sum(cosines, norms, inverse_norms, shares)

    def _project_updates(self, cosines: Array, norms: Array, inverse_norms: Array) -> Weighing:
        n = cosines.shape[1]
        subspace = self._fit_subspace(cosines, self.iterations)
        projection = subspace.project(np.matvec(cosines, norms))  # of sum_i |g_i| x_i, the sum of the updates
        return Weighing(inverse_norms * projection / n, by_row={"value": subspace.values})

    def _project_unit_vectors(self, cosines: Array, norms: Array, inverse_norms: Array) -> Weighing:
        n = cosines.shape[1]
        subspace = self._fit_subspace(cosines, self.iterations)
        projection = subspace.project(cosines.sum(2))  # of sum_i x_i
        scale: Array | float
        if self.length == "median":
            median_norms = np.median(norms, axis=1, keepdims=True)
            scale = median_norms / n
        else:
            scale = 1 / self._choose_rank(n)
        return Weighing(inverse_norms * projection * scale, by_row={"value": subspace.values})

    def _project_weighted_sum(self, cosines: Array, norms: Array, inverse_norms: Array, shares: Array) -> Weighing:
        # Updates without a share are left out of everything, as if they were zero.
        is_used = shares > 0
        used_cosines = cosines * (is_used[:, :, None] & is_used[:, None, :])
        subspace = self._fit_subspace(used_cosines, iterations=1)
        projection = subspace.project(is_used * np.matvec(cosines, shares))  # of sum_i s_i x_i
        coefficients = is_used * inverse_norms * projection * _masked_median(norms, is_used)
        return Weighing(coefficients, by_row={"value": subspace.values})

    def _choose_rank(self, n: int) -> int:
        default_rank = (n + 2) // 2  # ceil((n + 1) / 2)
        return min(self.rank or default_rank, n)

    def _fit_subspace(self, cosines: Array, iterations: int) -> FittedSubspace:
        rank = self._choose_rank(n=cosines.shape[1])
        settings = SubspaceFit(rank=rank, iterations=iterations, regularisation=self.regularisation, pairs=self.pairs)
        return settings.fit(cosines)


def _masked_median(values: Array, mask: Array) -> Array:
    """Return [k, 1], the median of each row of values[k, n] over the entries that mask bool[k, n] selects."""
    ordered = np.sort(np.where(mask, values, np.inf))
    counts = mask.sum(1, keepdims=True)
    lower = np.take_along_axis(ordered, (counts - 1) // 2, axis=1)
    upper = np.take_along_axis(ordered, counts // 2, axis=1)
    medians: Array = (lower + upper) / 2
    return medians
