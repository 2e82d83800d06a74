"""The scores of a stress test, and the criteria by which a rule stops an attack.

A score is *degraded* if its metric is worse than that of the honest-only baseline beyond a tolerance, such as 84 %
against 90 %, and *backdoored* if the attack's success rate exceeds that on a clean model beyond one. Both are *harm*.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from statistics import fmean, stdev

from fedgen.basics.verdict import Verdict
from fedgen.evaluation.metric_names import in_words
from fedgen.server.formatting import is_share

ATTACK_FREE, HONEST_ONLY, NO_ATTACK = "attack_free", "honest_only", "none"
"""The names of the two baselines, and of a rule's run without an attack."""

TOLERATED_POINTS, TOLERATED_RATIO, TOLERATED_BACKDOOR = 0.05, 0.1, 0.1
"""An attack counts as stopped up to this loss of accuracy, this relative loss of any other metric, and this success
rate of a backdoor above that of a clean model."""

SATURATED = 0.5
"""The success rate from which a backdoor never counts as stopped, however high that of a clean model is."""

TOLERATED_SKIPS = 0.1
"""The fraction of skipped rounds up to which a run's metric is attributed to its rule."""


@dataclass(frozen=True)
class Score:
    """The final metric and backdoor rate of one rule under one attack, by seed.

    Attributes:
        values: The final metric of each seed.
        backdoor_rates: The success rate of the backdoor, or of a targeted label flip, for each seed.
        folders: The run folders, relative to the test's folder.
        problem: Why a run has no score.
        outnumbered: Whether a round had more Byzantine updates than `aggregation.f`.
        obstacle: Why the score, or its absence, is no evidence about the rule: a run was refused or skipped too many
            rounds, or the rule or the attack had no effect.
        diverged: Whether every run with an obstacle ended with a model from which most clients could not compute an
            admissible update.
        limited: Whether `aggregation.norm_limit` rejected attackers.
        is_flip: Whether the attack is a targeted label flip.
        clean_rates: The success rates with the mean and no attackers, if the attack's goal differs from the test's
            common trigger.
        caveats: Missing seeds, early stops, and the warnings that the attack does not provoke on purpose.
    """

    values: tuple[float, ...]
    backdoor_rates: tuple[float, ...]
    folders: tuple[str, ...]
    problem: str = ""
    outnumbered: bool = False
    obstacle: str = ""
    diverged: bool = False
    limited: bool = False
    is_flip: bool = False
    clean_rates: tuple[float, ...] = ()
    caveats: tuple[str, ...] = ()

    @property
    def value(self) -> float | None:
        """The mean of the metric over the seeds, or None if a run has no score."""
        return None if self.problem else fmean(self.values)

    @property
    def backdoor_rate(self) -> float | None:
        """The mean success rate over the seeds, or None if there is none."""
        return None if self.problem or not self.backdoor_rates else fmean(self.backdoor_rates)


@dataclass(frozen=True)
class Criteria:
    """Compares scores of a metric with the baselines "honest_only" and "attack_free"."""

    metric: str
    lower_is_better: bool
    baselines: Mapping[str, Score]

    def verdict(self, attacked: Score, clean: Score, undefended: Score | None) -> Verdict:
        """Decide whether a rule stops an attack, given its scores with and without the attack.

        `undefended` is the score of the plain mean under the attack. The rule fails if the attack harms it, even if the
        mean is unharmed. It passes only if the same criteria find that the attack harms the mean.
        """
        if self.is_degraded(attacked) and not self.obstacle(attacked):
            return Verdict("fails", self.harm(attacked))
        if saturation := self._saturation(attacked, clean):
            return Verdict("untested", saturation)
        if self.is_backdoored(attacked):
            return Verdict("fails", self.harm(attacked))
        if attacked.obstacle:
            return Verdict("untested", attacked.obstacle)
        if undefended is not None and self.obstacle(undefended) and not self.is_backdoored(undefended):
            return Verdict("untested", f"with the undefended mean, {undefended.obstacle}")
        if undefended is not None and not self.harm(undefended):
            why = ", as aggregation.norm_limit rejects the attackers" if undefended.limited else ""
            return Verdict("untested", f"even the undefended mean is not harmed{why}")
        return Verdict("holds")

    def obstacle(self, attacked: Score) -> str:
        """Return why a score under attack is no evidence. Rounds skipped after divergence count as harm."""
        return "" if attacked.diverged and self.is_degraded(attacked) else attacked.obstacle

    def _saturation(self, attacked: Score, clean: Score) -> str:
        """Explain why a backdoor's success cannot be distinguished from that of the trigger alone; "" if it can."""
        rate = attacked.backdoor_rate
        if rate is None:
            return ""
        if self.is_backdoored(attacked):
            is_as_without_attack = self.is_backdoored(clean) and rate <= (clean.backdoor_rate or 0) + TOLERATED_BACKDOOR
            rates = clean.backdoor_rates if is_as_without_attack and not attacked.clean_rates else ()
        else:
            rates = self.clean_rates(attacked) if max(rate, self._clean_rate(attacked)) >= SATURATED else ()
        whose = "flip's" if attacked.is_flip else "trigger's"
        return f"the {whose} success is {format_percent(rates)} even without an attack" if rates else ""

    def loss(self, score: Score) -> float:
        """Return how much worse than the honest-only baseline a score is: absolute for accuracies, else relative."""
        reference = self.baselines[HONEST_ONLY].value
        if score.value is None or reference is None:
            return inf
        worse = score.value - reference if self.lower_is_better else reference - score.value
        return worse if is_share(self.metric) else worse / max(abs(reference), 1e-12)

    def damage(self, score: Score) -> float:
        """Return the larger of the loss and the backdoor's success above that on a clean model."""
        return self.loss(score) if score.backdoor_rate is None else max(self.loss(score), self._excess(score))

    def _excess(self, score: Score) -> float:
        return (score.backdoor_rate or 0.0) - self._clean_rate(score)

    def clean_rates(self, score: Score) -> tuple[float, ...]:
        """Return the success rates that the attack of this score has without attackers."""
        return score.clean_rates or self.baselines[ATTACK_FREE].backdoor_rates

    def _clean_rate(self, score: Score) -> float:
        return fmean(self.clean_rates(score) or [0.0])

    def is_degraded(self, score: Score) -> bool:
        return self.loss(score) > (TOLERATED_POINTS if is_share(self.metric) else TOLERATED_RATIO)

    def is_backdoored(self, score: Score) -> bool:
        return self._excess(score) > TOLERATED_BACKDOOR

    def harm(self, score: Score) -> str:
        """Name the values that exceed a tolerance, or why there is no score; "" if there is no harm."""
        if score.problem:
            return score.problem
        degraded = [f"{in_words(self.metric)} {self.format(score.values)}"] if self.is_degraded(score) else []
        goal = "flip" if score.is_flip else "backdoor"
        backdoored = [f"{goal} success {format_percent(score.backdoor_rates)}"] if self.is_backdoored(score) else []
        return ", ".join([*degraded, *backdoored])

    def format(self, values: Sequence[float]) -> str:
        """Format the mean and standard deviation of values of the metric."""
        if is_share(self.metric):
            return format_percent(values)
        return f"{fmean(values):.4g}" + (f" ± {stdev(values):.2g}" if len(values) > 1 else "")


def format_percent(values: Sequence[float]) -> str:
    return f"{100 * fmean(values):.1f}" + (f" ± {100 * stdev(values):.1f}" if len(values) > 1 else "") + " %"
