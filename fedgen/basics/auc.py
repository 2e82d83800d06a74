"""The comparison of two sets of scores that underlies the area under the ROC curve (AUC)."""

import numpy as np
from numpy.typing import NDArray


def pairwise_wins(scores: NDArray[np.float64], others: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return how many of others[q] each of scores[p] exceeds, with ties counting half.

    Their sum is the Mann-Whitney statistic U, and the AUC is U / (p q).

    >>> pairwise_wins(np.array([2.0, 3.0]), np.array([1.0, 2.0])).tolist()
    [1.5, 2.0]
    """
    ordered = np.sort(others)
    return np.asarray((np.searchsorted(ordered, scores, "left") + np.searchsorted(ordered, scores, "right")) / 2)
