"""A Little Is Enough: all Byzantine clients shift their update within the spread of the honest ones."""

from dataclasses import dataclass
from statistics import NormalDist
from typing import Annotated, ClassVar

from pydantic import Field

from fedgen.attacks.base import Replace
from fedgen.attacks.omniscient import Along, Deviation, search_strength
from fedgen.attacks.search import Corrupted, Search, SearchingAttack
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Rows
from fedgen.errors import SettingError
from fedgen.registry import register

DEFAULT_Z = 1.5
"""The default of the authors' code."""


@register("attack", "alie")
@dataclass(frozen=True, kw_only=True)
class ALittleIsEnough(SearchingAttack):
    """A Little Is Enough: sends the honest mean plus z standard deviations in every coordinate.

    g_i <- mean + z * std over the honest rows, for Byzantine i.  The paper's mean - z * std is of gradients, whose
    negatives updates are; a negative z pulls to the other side.

    z is 1.5 by default, as in the authors' code. With `formula`, it is the paper's z_max for f Byzantine of n rows:
    z_max = Phi^-1((n - f - s) / (n - f)), s = floor(n / 2 + 1) - f, Phi the normal distribution function.
    With `optimize`, the z in 0.1 .. 100 that moves the running rule farthest from the honest mean
    (16 points evenly spaced by ratio, then 8 golden sections, on inner products where the rule needs no more).
    Without honest rows nothing is changed.

    >>> ALittleIsEnough(z=2.0)([[1.0, 5.0], [3.0, 5.0], [0.0, 0.0]], byzantine=[2])
    tensor([[1., 5.],
            [3., 5.],
            [4., 5.]])
    >>> round(z_max(50, 24), 2)
    1.43

    Source: M. Baruch, G. Baruch, Y. Goldberg, A little is enough: Circumventing defenses for distributed learning,
    arXiv 1902.06156 (2019), "preventing convergence". There the attackers estimate mean and deviation from their own
    updates; here, as in later work, they see the honest ones. With few attackers the formula falls below 0, which would
    help the mean: then z is 0; at least one honest row counts as a supporter. The line search is that of Y. Allouah et
    al., Fixing by mixing: A recipe for optimal Byzantine ML under heterogeneity, arXiv 2302.01772 (2023), experiments.
    """

    z: Annotated[
        float | None,
        Field(allow_inf_nan=False, description="number of standard deviations; default: 1.5"),
    ] = None
    formula: Annotated[
        bool,
        Field(description="take z from the paper's formula, which gives 0 to 0.2 in small cohorts"),
    ] = False
    optimize: Annotated[
        bool, Field(description="search for the z that displaces the aggregate of the chosen rule most")
    ] = False
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 2

    display_name = "ALIE"
    classification = Classification("omniscient", free=("z", "formula", "optimize", "full_search"))

    def __post_init__(self) -> None:
        if self.optimize and self.z is not None:
            raise SettingError(
                f"byzantine.attack 'alie': z = {self.z} is fixed and optimize = true searches it; leave one of them out"
            )
        if self.formula and (self.optimize or self.z is not None):
            other = "optimize = true" if self.optimize else f"z = {self.z}"
            raise SettingError(
                f"byzantine.attack 'alie': formula = true and {other} both decide z; leave one of them out"
            )

    def why_disarmed(self, honest: int, byzantine: int) -> str:
        if self.formula and honest >= self.min_honest and not z_max(honest + byzantine, byzantine):
            return (
                f"the formula gives no positive z for {byzantine} of {honest + byzantine} updates, so attackers send "
                f"the honest mean; leave formula out for z = {DEFAULT_Z}"
            )
        return super().why_disarmed(honest, byzantine)

    def search(self, updates: Rows, attack_context: AttackContext) -> Search[Corrupted]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        deviation = Deviation(honest)
        z = DEFAULT_Z if self.z is None else self.z
        if self.formula:
            z = z_max(len(honest), int(attack_context.byzantine.sum()))
        elif self.optimize:
            z = yield from search_strength(updates, attack_context, lambda z: (1.0, z), deviation)
        replacement = Along(honest, 1.0, z, deviation)
        return updates.map(Replace.of(attack_context, replacement)), attack_context.weights, attack_context.memory


def z_max(n: int, f: int) -> float:
    """Largest number of standard deviations for which f Byzantine rows among n still get a majority."""
    supporters = max(n // 2 + 1 - f, 1)
    share = (n - f - supporters) / (n - f)
    return max(NormalDist().inv_cdf(share), 0.0) if share > 0 else 0.0
