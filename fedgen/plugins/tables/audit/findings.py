"""The success rates of attacks in an audit, and whether they exceed random guessing."""

from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass
from math import hypot, log, sqrt
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.verdict import Verdict
from fedgen.judging.roc import (
    DOUBT,
    WIDEST,
    Caught,
    Chance,
    Scores,
    at_least,
    at_most,
    estimate_auc,
    true_positive_rate,
)

Attack = Literal["membership", "inference", "reconstruction"]

GENERATOR, SUMS, ONE = "the generator", "the sums", "the counts of one participant"
MODEL = "the model"
"""A name for what the attacker observes, like those above. Samples are named with their number."""


@dataclass(frozen=True)
class AttackFinding:
    """The AUC of an attack on a `secret`, such as "income is >50K", by an attacker who observes `seen`.

    It is given, each with a margin, for `members`, for `others` who are not in the data, and for members `without` the
    release. `caught` is the true positive rate at 1 % false positives. `leak` is set if the attack reveals information
    about individuals rather than about the population.
    """

    attack: Attack
    seen: str
    secret: str
    members: float
    margin: float
    others: float | None
    without: float
    leak: bool
    caught: float | None = None
    others_margin: float = 0.0
    without_margin: float = 0.0

    @property
    def published(self) -> bool:
        """Whether the synthetic rows alone suffice for the attack."""
        return self.seen not in (SUMS, ONE)

    @property
    def verdict(self) -> Verdict:
        """Whether the attack learns nothing about individuals."""
        if self.leak:
            return Verdict("fails", "who is in the data" if self.attack == "membership" else f"whether {self.secret}")
        visible = hypot(self.margin, max(self.others_margin, self.without_margin))
        if not visible <= WIDEST:
            return Verdict("untested", "too few people have a valid score for a leak to stand out")
        if max(self.others or 0.0, self.without) + visible >= 1:
            return Verdict("untested", "the value can be guessed as well for people who are not in the data")
        return Verdict("holds")


def of_membership(seen: str, members: Scores, others: Scores) -> AttackFinding:
    """Evaluate membership scores, which should be higher for people in the data."""
    auc = estimate_auc(members, others)
    at_low_fpr: Caught | None = true_positive_rate(members, others)
    leak = auc.exceeds(Chance(0.5, 0.0)) or (at_low_fpr is not None and at_low_fpr.sure)
    rate = None if at_low_fpr is None else at_low_fpr.share
    return AttackFinding("membership", seen, "being in the data", auc.value, auc.margin, None, 0.5, leak, rate)


@dataclass(frozen=True)
class Guessed:
    """An attack's scores[n], higher for presumed holders of the secret, and the ground truth has[n]."""

    scores: Scores
    has: NDArray[np.bool_]

    @property
    def chance(self) -> Chance:
        """The AUC of the scores."""
        return estimate_auc(self.scores[self.has], self.scores[~self.has])


def of_secret(
    attack: Attack, seen: str, secret: str, members: Guessed, others: Guessed, without: Guessed
) -> AttackFinding:
    """Evaluate an attribute attack. It leaks if members' AUC exceeds that of others and that without the release."""
    aucs = [guesses.chance for guesses in (members, others, without)]
    of_members, of_others, without_release = aucs
    return AttackFinding(
        attack=attack,
        seen=seen,
        secret=secret,
        members=of_members.value,
        margin=of_members.margin,
        others=of_others.value,
        without=without_release.value,
        leak=of_members.exceeds(of_others) and of_members.exceeds(without_release),
        others_margin=of_others.margin,
        without_margin=without_release.margin,
    )


CUTS = (0.9, 0.98, 0.99, 0.995, 0.999)
"""The quantiles of the scores without the canary that serve as detection thresholds."""


@dataclass(frozen=True)
class CanaryResult:
    """The result of a canary test: the lower bound on epsilon `shown` at 95 % confidence, and the `claimed` one.

    `visible` is the largest epsilon that this number of releases can show. `lacking` is set if the measured noise is
    less than the ledger records.
    """

    shown: float
    claimed: float
    delta: float
    releases: int
    visible: float
    lacking: bool = False

    @property
    def broken(self) -> bool:
        """Whether the privacy guarantee is violated."""
        return self.lacking or self.shown > self.claimed


def max_epsilon_shown(releases: int, delta: float) -> float:
    """Return the largest possible result of `epsilon_shown`, which is that of releases without noise."""
    return epsilon_shown(np.zeros(releases), np.ones(releases), delta)


def epsilon_shown(without: Scores, planted: Scores, delta: float, confidence: float = 0.95) -> float:
    """Return a lower confidence bound on epsilon from scores[n] without and with a canary, which may share noise.

    P(planted > cut) <= e^epsilon P(without > cut) + delta  for every cut. The first fifth of the releases chooses the
    cuts, and the others are counted, with a Bonferroni correction over all bounds.

    Source: M. Jagielski et al., Auditing differentially private machine learning, arXiv 2006.07709 (2020).
    """
    calibration_size = len(without) // 5
    bound_confidence = 1 - (1 - confidence) / (2 * len(CUTS))
    epsilon = 0.0
    for cut in np.quantile(without[:calibration_size], CUTS):
        false_positives, true_positives = (
            int((scores[calibration_size:] > cut).sum()) for scores in (without, planted)
        )
        tried = len(without) - calibration_size
        lower_bound = at_least(true_positives, tried, bound_confidence) - delta
        if lower_bound > 0:
            epsilon = max(epsilon, log(lower_bound / at_most(false_positives, tried, bound_confidence)))
    return epsilon


@dataclass(frozen=True)
class Copies:
    """The fractions of members and of others that one of `drawn` rows copies, and whether they differ significantly."""

    drawn: int
    members: float
    margin: float
    others: float
    others_margin: float
    leak: bool

    @property
    def verdict(self) -> Verdict:
        """Whether generated rows copy nobody."""
        if self.leak:
            return Verdict("fails", "whose records the rows copy")
        # As many draws as people repeat only two thirds of them, even if each draw is a copy.
        if self.others + self.others_margin >= 0.5:
            return Verdict("untested", "the rows match too many people who are not in the data")
        return Verdict("holds")


def copies(drawn: Collection[Hashable], members: Sequence[Hashable], others: Sequence[Hashable]) -> Copies:
    """Count the exact copies of members and of others among generated rows."""
    known = frozenset(drawn)
    shares, lows, highs = [], [], []
    for rows in (members, others):
        repeated = sum(row in known for row in rows)
        shares.append(repeated / len(rows))
        lows.append(at_least(repeated, len(rows), 1 - DOUBT))
        highs.append(at_most(repeated, len(rows), 1 - DOUBT))
    margins = [max(share - low, high - share) for share, low, high in zip(shares, lows, highs, strict=True)]
    return Copies(len(drawn), shares[0], margins[0], shares[1], margins[1], leak=lows[0] > highs[1])


@dataclass(frozen=True)
class MeasuredNoise:
    """The noise multiplier of one kind of release as `charged`, and as `found` (0: none) with its standard error."""

    what: str
    charged: float
    found: float
    error: float

    @property
    def lacking(self) -> bool:
        """Whether the noise is below the charged one by more than rounding and 5 standard errors."""
        return self.found < self.charged * (1 - 0.002) - 5 * self.error


def estimate_multiplier(what: str, noise: NDArray[np.float64], change: float, charged: float) -> MeasuredNoise:
    """Estimate the noise multiplier from zero-mean noise[...] and the sensitivity `change`.

    The relative standard error of n values of any distribution is sqrt((E x^4 / (E x^2)^2 - 1) / n) / 2.
    """
    squares = np.square(noise, dtype=np.float64)
    variance = float(squares.mean())
    if not variance:
        return MeasuredNoise(what, charged, 0.0, 0.0)
    multiplier = sqrt(variance) / change
    error = multiplier * float(squares.std()) / variance / sqrt(squares.size) / 2
    return MeasuredNoise(what, charged, multiplier, error)
