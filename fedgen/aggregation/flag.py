"""The Flag Aggregator: projects the updates onto the subspace that explains them best.

The steps of the paper's algorithm 1:

1. Normalise the updates: `Flag.weigh_batch`. It needs only their inner products.
2. Fit the subspace to them (equation 5): `flag_subspace.py`.
3. Project the sum of the updates onto it: `Flag.weigh_batch` returns that projection as a coefficient per update.

The rule weighs k sets of n updates at once, such as the inboxes of gossip peers.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedgen.aggregation.base import BatchedGramRule, Weighing, diagonals
from fedgen.aggregation.flag_subspace import EPSILON as EPSILON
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
        form "weighted":  as "unit", with the sum weighted as in the rule `voices`

    Weights are ignored, and n >= 2 f + 1. The diagnostic `value` is the fraction of each update that Y explains.

    Normalising bounds an attacker's update, but leaves it a full share in every round, and the subspace favours updates
    that agree. Form "weighted" is ours: it gives distant updates no weight and colluding ones one share together. Like
    the authors' code, it fits the subspace once, because reweighting drops honest updates. Only this form uses f.

    >>> Flag()([[2.0, 0.0], [2.0, 0.0], [2.0, 0.0]]).aggregate.round(decimals=9).tolist()
    [2.0, 0.0]

    Source: H. Almasi et al., Flag Aggregator: Scalable distributed training under failures and augmented losses using
    convex optimization, arXiv 2302.05865 (ICLR 2024), equation 5 and algorithm 1. Form "paper" is the paper's update
    and follows a long Byzantine row as the mean does; form "unit" is its code's, made robust by its normalisation, and
    here rescaled to the median row's length unless length = "unit". The paper's advice regularisation = n removes the
    rows' common direction: 0 by default.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        unless("form", "unit", "length"),
        without("regularisation", "pairs"),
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
    regularisation: Annotated[float, Field(ge=0, description="lambda, weight of the pair term")] = 0.0
    pairs: Annotated[
        Literal["paper", "code"], Field(description="weighting of the pair term, as in the paper or in its code")
    ] = "paper"

    display_name = "Flag"
    classification = Classification("robust", free=("form", "length", "rank", "iterations", "regularisation", "pairs"))

    def weigh_batch(self, grams: Array, context: Context) -> Weighing:
        """Return the coefficients [k, n] with which each set of updates sums to its aggregate.

        grams[k, n, n] has the inner products of the updates g_i, and `cosines` those of the x_i. `project` takes the
        inner products of a vector with the x_i, which for sum_j c_j x_j are cosines @ c.
        """
        n = grams.shape[1]
        norms = np.sqrt(diagonals(grams))
        inverse_norms = inverse(norms)  # they turn coefficients of the x_i into those of the g_i
        cosines = grams * inverse_norms[:, :, None] * inverse_norms[:, None, :]
        default_rank = (n + 2) // 2  # ceil((n + 1) / 2)
        rank = min(self.rank or default_rank, n)

        if self.form == "weighted":
            shares = Voices().weigh_batch(grams, context).by_row["voice"]
            is_used = shares > 0
            used_cosines = cosines * (is_used[:, :, None] & is_used[:, None, :])
            subspace = self._fit_subspace(used_cosines, rank, iterations=1)
            projection = subspace.project(is_used * np.matvec(cosines, shares))
            coefficients = is_used * inverse_norms * projection * _masked_median(norms, is_used)
        elif self.form == "paper":
            subspace = self._fit_subspace(cosines, rank, self.iterations)
            projection = subspace.project(np.matvec(cosines, norms))  # of sum_i |g_i| x_i, the sum of the updates
            coefficients = inverse_norms * projection / n
        else:
            subspace = self._fit_subspace(cosines, rank, self.iterations)
            scale = np.median(norms, axis=1, keepdims=True) / n if self.length == "median" else 1 / rank
            projection = subspace.project(cosines.sum(2))  # of sum_i x_i
            coefficients = inverse_norms * projection * scale
        return Weighing(coefficients, by_row={"value": subspace.values})

    def _fit_subspace(self, cosines: Array, rank: int, iterations: int) -> FittedSubspace:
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
