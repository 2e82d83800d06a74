"""Inner-product manipulation: all Byzantine clients push against the honest mean."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from fedgen.attacks.base import Replace
from fedgen.attacks.omniscient import Along, search_strength
from fedgen.attacks.search import Corrupted, Search, SearchingAttack
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import AttackContext, Rows
from fedgen.registry import register
from fedgen.settings.idle import unless


@register("attack", "ipm")
@dataclass(frozen=True, kw_only=True)
class InnerProductManipulation(SearchingAttack):
    """Inner product manipulation (Fall of Empires): sends minus `epsilon` times the mean of the honest updates.

    Each Byzantine client sends -epsilon * (the mean of the honest updates). Without honest updates, nothing changes.
    A large epsilon is what others call FOE, fall of empires.

    With `optimize`, a line search finds the epsilon from 0.1 to 100 that moves the rule's result farthest from the
    honest mean. It tries 16 geometrically spaced points, and then takes 8 golden-section steps.

    >>> InnerProductManipulation(epsilon=0.5)([[1.0, 3.0], [9.0, 9.0], [3.0, 5.0]], byzantine=[1])
    tensor([[ 1.,  3.],
            [-1., -2.],
            [ 3.,  5.]])

    Source: C. Xie, O. Koyejo, I. Gupta, Fall of empires: Breaking Byzantine-tolerant SGD by inner product manipulation,
    arXiv 1903.03936 (2019), section 4; the line search is that of Y. Allouah et al., Fixing by mixing: A recipe for
    optimal Byzantine ML under heterogeneity, arXiv 2302.01772 (2023), experiments.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        *SearchingAttack.ignored_settings,
        unless("optimize", False, "epsilon"),
    )
    epsilon: Annotated[float, Field(gt=0, description="factor of the honest mean")] = 2.0
    optimize: Annotated[
        bool, Field(description="instead, search for the epsilon that displaces the aggregate of the chosen rule most")
    ] = False
    omniscient: ClassVar[bool] = True

    display_name = "IPM"
    classification = Classification("omniscient", free=("epsilon", "optimize", "full_search"))

    def search(self, updates: Rows, attack_context: AttackContext) -> Search[Corrupted]:
        """Return the attacked updates. This is a generator, so that the searches of many inboxes can run together."""
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        epsilon = self.epsilon
        if self.optimize:  # the search turns each strength that it tries into the factors (along, across) of `Along`
            epsilon = yield from search_strength(updates, attack_context, lambda strength: (-strength, 0.0))
        crafted = Along(honest, along=-epsilon, across=0.0)
        sent = updates.map(Replace.of(attack_context, crafted))
        return sent, attack_context.weights, attack_context.memory
