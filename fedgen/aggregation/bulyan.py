"""Bulyan: repeated Krum, then the mean of the values nearest to the median."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.base import BaseRule, finite_gram, squared_distances
from fedgen.aggregation.filtering import EXCLUDED
from fedgen.aggregation.krum import krum_order
from fedgen.aggregation.meamed_phocas import AroundMedian
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Context, Diagnostics, Rows
from fedgen.parameters import Array
from fedgen.registry import register
from fedgen.rows import Select


@register("rule", "bulyan")
@dataclass(frozen=True, kw_only=True)
class Bulyan(BaseRule):
    """Bulyan: selects n - 2 f updates by Krum, then averages the n - 4 f values nearest each coordinate's median.

    Krum chooses among the rows that are left, n - 2 f times; aggregate_j = mean of the n - 4 f chosen g_ij nearest to
    their median.  Weights are ignored;  n >= 4 f + 3

    >>> Bulyan()([[0.0], [1.0], [2.0], [3.0], [4.0], [5.0], [1e9]], f=1).aggregate.tolist()
    [3.0]

    Source: E. M. El Mhamdi, R. Guerraoui, S. Rouault, The hidden vulnerability of distributed learning in Byzantium,
    arXiv 1802.07927 (2018), section 4.
    """

    display_name = "Bulyan"
    without_f = "mean"
    classification = Classification("robust")
    impaired_by = ("sparse_updates",)

    def minimum(self, f: int) -> int:
        return 4 * f + 3

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        mask = torch.from_numpy(select_by_krum(squared_distances(finite_gram(updates)), context.f))
        return Aggregation(
            updates.map(Select(mask)).map(AroundMedian(2 * context.f)).collect()[0],
            diagnostics=Diagnostics(by_row={"chosen": mask, EXCLUDED: ~mask}),
        )


def select_by_krum(distances: Array, f: int) -> Array:
    """Return bool[n], the n - 2 f rows that repeated Krum selects."""
    left = np.arange(len(distances))
    mask = np.zeros(len(distances), bool)
    for _ in range(len(distances) - 2 * f):
        best = krum_order(distances[np.ix_(left, left)], f)[0]
        mask[left[best]] = True
        left = np.delete(left, best)
    return mask
