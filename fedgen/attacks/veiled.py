"""A colluding attack in which each attacker hides the common direction behind its own noise."""

from dataclasses import dataclass
from math import sqrt
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.running_statistics import without_statistics
from fedgen.attacks.base import AttackerDraws, Replace
from fedgen.attacks.omniscient import RowGeometry, honest_mean
from fedgen.attacks.search import Corrupted, Search, SearchingAttack
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.registry import register

STRENGTHS = np.geomspace(0.2, 30, 14).tolist()
SHARES = (0.1, 0.2, 0.3, 0.45, 0.6, 0.8, 1.0)


@register("attack", "veiled")
@dataclass(frozen=True, kw_only=True)
class Veiled(SearchingAttack):
    """Pushes against the honest mean with decorrelated updates, which hides the collusion.

    g_i <- m + strength * r * (sqrt(shared) * u + sqrt(1 - shared) * z_i / sqrt(d)) for Byzantine i, with the mean m of
    the honest rows, u = -m / |m|, r^2 = mean |g_j - m|^2 over honest j, and z_i ~ N(0, 1), drawn by client, round and
    column.  Without honest rows nothing is changed.

    With `optimize`, the strength in .2 .. 30 and the share in .1 .. 1 (14 by 7 points) that move the running rule
    farthest from m, where the rule decides by inner products; other rules get the configured values.

    >>> sent = Veiled(shared=0.5)(np.random.default_rng(0).normal(1, 1, (6, 5_000)), byzantine=[4, 5])
    >>> first, second = sent[4:] - sent[:4].mean(0)
    >>> round(float(first @ second / first.norm() / second.norm()), 1)
    0.5

    Source: fedgen's own attack.
    """

    strength: Annotated[
        float, Field(gt=0, description="distance from the honest mean, relative to that of honest updates")
    ] = 1.0
    shared: Annotated[
        float, Field(gt=0, le=1, description="fraction of the perturbation that all attackers have in common")
    ] = 0.5
    optimize: Annotated[
        bool, Field(description="instead, search for the values that displace the aggregate of the chosen rule most")
    ] = False
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 2

    classification = Classification("omniscient", free=("strength", "shared", "optimize", "full_search"))

    def search(self, updates: Rows, attack_context: AttackContext) -> Search[Corrupted]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        geometry = RowGeometry.of(without_statistics(updates, attack_context.context.layout), honest)
        length = sqrt(max(geometry.inner(geometry.mean, geometry.mean), 0.0))
        distance = sqrt(float(geometry.squares(geometry.mean).mean()))
        strength, shared = self.strength, self.shared
        if self.optimize and length:
            strength, shared = yield from self._search_strength(geometry, length, distance, attack_context)
        push = strength * distance * sqrt(shared) / length if length else 0.0  # as a fraction of the honest mean
        noise_std = strength * distance * sqrt((1 - shared) / updates.size)
        draws = AttackerDraws.of(attack_context, "veiled")
        replacement = NoisyHonestMean(honest, mean_factor=1 - push, noise_std=noise_std, draws=draws)
        return updates.map(Replace.of(attack_context, replacement)), attack_context.weights, attack_context.memory

    def _search_strength(
        self, geometry: RowGeometry, length: float, distance: float, attack_context: AttackContext
    ) -> Search[tuple[float, float]]:
        """Search (strength, shared) on inner products, taking the attackers' noise to be orthogonal."""
        needed = attack_context.rule.minimum(attack_context.context.f)
        if attack_context.rule.gram_weights() is None or len(geometry.honest) < needed:
            return self.strength, self.shared
        attackers = attack_context.byzantine.double()
        pairs = [(strength, shared) for shared in SHARES for strength in STRENGTHS]
        rows = [(1 - strength * distance * sqrt(shared) / length) * geometry.mean for strength, shared in pairs]
        veils = (torch.diag(attackers * (strength * distance) ** 2 * (1 - shared)) for strength, shared in pairs)
        weighed = yield (geometry.sent(row) + veil for row, veil in zip(rows, veils, strict=True))
        return pairs[int(np.argmax(list(map(geometry.displacement, weighed, rows, strict=True))))]


@dataclass(frozen=True)
class NoisyHonestMean:
    """chunk[n, c] -> [n, c]: a multiple of the honest mean, plus Gaussian noise in the rows of the attackers."""

    honest: Tensor
    mean_factor: float
    noise_std: float
    draws: AttackerDraws

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        pushed = (self.mean_factor * honest_mean(chunk, self.honest)).repeat(len(chunk), 1)
        pushed[~self.honest.to(chunk.device)] += self.noise_std * self.draws.normal(columns).to(pushed)
        return pushed
