"""CAF: down-weights updates along the direction of largest variance."""

from dataclasses import dataclass

import numpy as np

from fedgen.aggregation.base import GramRule, Weighing, centre_gram
from fedgen.basics.classification import Classification
from fedgen.contracts import Context
from fedgen.parameters import Array
from fedgen.registry import register


@register("rule", "caf")
@dataclass(frozen=True, kw_only=True)
class CovarianceFilter(GramRule):
    """CAF: down-weights outliers along the top eigenvector, and keeps the weighted mean of least variance.

    From w = 1, while sum w > n - 2 f: mu = sum_i p_i g_i with p = w / sum w; (lambda, u) the leading eigenpair of
    sum_i p_i (g_i - mu)(g_i - mu)^T; tau_i = <u, g_i - mu>^2; w_i <- w_i (1 - tau_i / max_j tau_j).  aggregate = the mu
    with the least lambda.  Client weights are ignored;  n >= 2 f + 1

    >>> CovarianceFilter()([[1.0], [2.0], [3.0], [1e3]], f=1).aggregate.round(decimals=2).tolist()
    [2.0]

    Source: Y. Allouah, R. Guerraoui, J. Stephan, Towards trustworthy federated learning with untrusted participants,
    arXiv 2505.01874 (2025), algorithm 2 (covariance-bound-agnostic filter). The eigenpair is exact, from the Gram
    matrix; theirs is one step of power iteration from a random vector.
    """

    display_name = "CAF"
    without_f = "mean"
    classification = Classification("robust")

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        n = len(gram)
        row_weights = np.ones(n)
        least = np.inf
        best = np.full(n, 1 / n)
        while row_weights.sum() > n - 2 * context.f:
            shares = row_weights / row_weights.sum()
            inner = centre_gram(gram, shares)
            root = np.sqrt(shares)
            sizes, vectors = np.linalg.eigh(root[:, None] * inner * root)
            if sizes[-1] < least:
                least = sizes[-1]
                best = shares
            spread = np.square(inner @ (root * vectors[:, -1])) * (row_weights > 0)
            if sizes[-1] <= 0 or spread.max() == 0:
                break
            row_weights = row_weights * (1 - spread / spread.max())
        return Weighing(best)
