"""The ROC curve of an attack's scores: its area and its true positive rate, with confidence bounds."""

from dataclasses import dataclass
from math import sqrt

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.auc import pairwise_wins
from fedgen.machine.lazy_imports import special

Scores = NDArray[np.float64]

SURE = 3.0
"""The significance threshold in standard deviations: one false alarm in 370, as an audit has a dozen tests."""

DOUBT = 0.00135
"""The one-sided tail probability of that threshold."""

FALSE = 0.01
"""The false positive rate at which the true positive rate is reported."""

WIDEST = 0.1
"""The smallest gain in AUC that an attack must be able to show for its failure to count."""


@dataclass(frozen=True)
class Chance:
    """An estimate of the area under the ROC curve (AUC), which is 0.5 for guessing, with its variance."""

    value: float
    variance: float

    @property
    def margin(self) -> float:
        """The half-width of the confidence interval."""
        return SURE * sqrt(self.variance)

    def exceeds(self, other: Chance) -> bool:
        """Return whether this is significantly larger than an independent estimate."""
        return self.value - other.value > SURE * sqrt(self.variance + other.variance)


def estimate_auc(members: Scores, others: Scores) -> Chance:
    """Estimate the AUC of scores that should be higher for `members`. Ties count half.

    >>> estimate_auc(np.array([2.0, 3.0]), np.array([1.0, 2.0])).value
    0.875

    Source: E. DeLong et al., Comparing the areas under correlated ROC curves, Biometrics 44 (1988), for one curve. The
    variance is at least that of an area one pair away from 0 or 1.
    """
    if min(len(members), len(others)) < 2 or np.isnan(members).all():
        return Chance(0.5, 1.0)
    above = pairwise_wins(members, others) / len(others)
    below = 1 - pairwise_wins(others, members) / len(members)
    value = float(above.mean())
    variance = above.var(ddof=1) / len(members) + below.var(ddof=1) / len(others)
    fewest = min(len(members), len(others)) + 1
    return Chance(value, max(float(variance), 1 / (12 * fewest * fewest)))


@dataclass(frozen=True)
class Caught:
    """The true positive rate at the false positive rate `FALSE`, and whether it is significantly above guessing."""

    share: float
    sure: bool


def true_positive_rate(members: Scores, others: Scores) -> Caught | None:
    """Measure the true positive rate at a low false positive rate, or return None if there are too few others."""
    if len(others) < 1 / FALSE:
        return None
    allowed = int(FALSE * len(others))
    cut = np.sort(others)[-allowed - 1]
    right = int((members > cut).sum())
    wrong = int((others > cut).sum())
    sure = at_least(right, len(members), 1 - DOUBT) > at_most(wrong, len(others), 1 - DOUBT)
    return Caught(right / max(len(members), 1), sure)


def at_least(successes: int, tried: int, confidence: float) -> float:
    """Return the lower Clopper-Pearson confidence bound on a probability.

    >>> round(at_least(50, 100, 0.975), 3), round(at_most(50, 100, 0.975), 3)
    (0.398, 0.602)

    Source: C. Clopper, E. Pearson, The use of confidence or fiducial limits, Biometrika 26 (1934).
    """
    return float(special.betaincinv(successes, tried - successes + 1, 1 - confidence)) if successes else 0.0


def at_most(successes: int, tried: int, confidence: float) -> float:
    """Return the upper Clopper-Pearson confidence bound on a probability."""
    return float(special.betaincinv(successes + 1, tried - successes, confidence)) if successes < tried else 1.0
