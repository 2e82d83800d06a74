"""A backdoor whose updates stay inside the spread of the honest ones, and do not resemble each other."""

from dataclasses import dataclass
from itertools import product
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.running_statistics import without_statistics
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.base import AttackerDraws, Replace, wide
from fedgen.attacks.omniscient import candidate_aggregator
from fedgen.attacks.search import Corrupted, Search, SearchingAttack
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.registry import register
from fedgen.rows import Combine
from fedgen.settings.idle import unless

RADII, NOISES = (0.25, 0.5, 1.0, 2.0), (0.0, 0.75, 1.5)
"""The values that `optimize` tries."""


@register("attack", "constrained_backdoor")
@dataclass(frozen=True, kw_only=True)
class ConstrainedBackdoor(SearchingAttack, Backdoor):
    """A backdoor that stays inside the spread of the honest updates, and hides the collusion behind noise.

    g_i <- m + clip(boost * (g_i - m), radius * r) + noise * r * z_i for Byzantine i

    m is the mean of the honest rows, and r their median distance from it. The z_i are random unit vectors, centred
    over the attackers before they are normalised, so that they almost cancel; a single attacker adds none.

    With `optimize`, the deviations g_i - m are scaled to exactly radius * r, and every round takes the pair of
    `RADII` and `NOISES` that moves the running rule's aggregate farthest along them. Without honest rows nothing is
    changed.

    Source: the constraint follows constrain-and-scale of E. Bagdasaryan et al., How to backdoor federated learning,
    arXiv 1807.00459 (2020), and the noise follows the noise masks of H. Li et al., 3DFed, IEEE S&P 2023. Both optimise
    a loss; here the update is projected.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (
        *Backdoor.ignored_settings,
        *SearchingAttack.ignored_settings,
        unless("optimize", False, "radius", "noise", "boost"),
    )
    radius: Annotated[
        float, Field(gt=0, description="largest distance from the honest mean, relative to the honest median")
    ] = 1.0
    noise: Annotated[float, Field(ge=0, description="norm of each attacker's noise, in the same unit")] = 1.5
    optimize: Annotated[
        bool, Field(description="instead, search for the values that get most of the backdoor past the chosen rule")
    ] = False
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 2
    label: ClassVar[str] = "constrained_backdoor"

    classification = Classification(
        "omniscient", free=(*Backdoor.classification.free, "boost", "radius", "noise", "optimize", "full_search")
    )

    def search(self, updates: Rows, attack_context: AttackContext) -> Search[Corrupted]:
        if attack_context.byzantine.all() or not attack_context.byzantine.any():
            return updates, attack_context.weights, attack_context.memory
        noisy = WithNoise(AttackerDraws.of(attack_context, "constrained_backdoor"))
        basis = without_statistics(updates.map(noisy), attack_context.context.layout)
        spread = HonestSpread(basis.gram(), attack_context.byzantine)
        if not self.optimize:
            mixture = spread.mixture(self.radius, self.noise, self.boost)
        elif len(attack_context.byzantine) < attack_context.rule.minimum(attack_context.context.f):
            return updates, attack_context.weights, attack_context.memory  # the round will be skipped
        else:
            candidates = (spread.mixture(radius, noise, torch.inf) for radius, noise in product(RADII, NOISES))
            mixture = yield from _most_effective(list(candidates), basis, spread, attack_context)
        sent = updates.map(Replace.of(attack_context, NoisyMixture(noisy, mixture)))
        return sent, attack_context.weights, attack_context.memory


class HonestSpread:
    """The geometry of n rows followed by the noise of the k attackers. A vector is its n + k coefficients on these."""

    def __init__(self, gram: Tensor, byzantine: Tensor) -> None:
        self.gram, self.byzantine = gram, byzantine
        self.rows, noises = torch.eye(len(gram), dtype=torch.float64).tensor_split([len(byzantine)])
        self.mean = self.rows[~byzantine].mean(0)
        self.median = float(self.norms(self.rows[~byzantine] - self.mean).median())
        self.deviations = self.rows[byzantine] - self.mean
        self.noises = noises - noises.mean(0)

    def norms(self, vectors: Tensor) -> Tensor:
        """Return float64[k, 1], the norms of vectors[k, n + k]."""
        return ((vectors @ self.gram) * vectors).sum(1, keepdim=True).clamp_min(0).sqrt()

    def mixture(self, radius: float, noise: float, boost: float) -> Tensor:
        """Return float64[n, n + k], the rows as they are sent."""
        pushes = self._scale_to(self.deviations, radius * self.median, boost)
        sent = self.rows.clone()
        sent[self.byzantine] = self.mean + pushes + self._scale_to(self.noises, noise * self.median, torch.inf)
        return sent

    def _scale_to(self, vectors: Tensor, length: float, largest_factor: float) -> Tensor:
        norms = self.norms(vectors)
        return vectors * torch.where(norms > 0, (length / norms).clamp_max(largest_factor), 0.0)


def _most_effective(
    candidates: list[Tensor], basis: Rows, spread: HonestSpread, attack_context: AttackContext
) -> Search[Tensor]:
    """Return the mixture whose aggregate has the largest inner product with the attackers' mean deviation."""
    direction = spread.deviations.mean(0)
    effects = []
    if attack_context.rule.gram_weights() is not None:
        grams = (mixture @ spread.gram @ mixture.T for mixture in candidates)
        weighed = yield ((gram + gram.T) / 2 for gram in grams)
        for coefficients, mixture in zip(weighed, candidates, strict=True):
            effects.append(float(coefficients @ mixture @ spread.gram @ direction))
    else:
        along = basis.map(Combine(direction[None])).collect()[0].double()
        aggregate_candidate = candidate_aggregator(attack_context)
        for mixture in candidates:
            effects.append(float(aggregate_candidate(basis.map(Combine(mixture))).double() @ along))
    return candidates[int(np.argmax(effects))]


@dataclass(frozen=True)
class WithNoise:
    """Maps chunk[n, c] to [n + k, c] by appending uniform noise of each attacker."""

    draws: AttackerDraws

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        rows = wide(chunk)
        return torch.cat([rows, (self.draws.uniform(columns, rows.device) - 0.5).to(rows)])


@dataclass(frozen=True)
class NoisyMixture:
    """Maps chunk[n, c] to mixture[n, n + k] @ (the chunk with noise), computed in float64."""

    noisy: WithNoise
    mixture: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.mixture.to(chunk.device) @ self.noisy(chunk, columns).double()
