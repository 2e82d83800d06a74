"""The Min-Max and Min-Sum attacks, which stay within the spread of the honest updates."""

from abc import abstractmethod
from dataclasses import dataclass
from math import sqrt
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.running_statistics import without_statistics
from fedgen.attacks.base import BaseAttack, Replace
from fedgen.attacks.omniscient import Along, Deviation, MeanSign, RowGeometry
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, ChunkFunction, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register


@dataclass(frozen=True, kw_only=True)
class BoundedAttack(BaseAttack):
    """g_i <- mean + gamma * p, with the largest gamma >= 0 that a bound on distances from honest rows allows."""

    perturbation: Annotated[
        Literal["unit", "std", "sign"],
        Field(
            description="direction of the perturbation: against the mean, along the standard deviation, or against the "
            "sign"
        ),
    ] = "std"
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 2

    @abstractmethod
    def gamma(self, excess: Tensor, linear_terms: Tensor, square: float, distances: Tensor) -> float:
        """Return the largest gamma within the bound, given the squared distances[h, h] of the honest rows.

        |mean + gamma p - g_i|^2 = excess[h] + 2 gamma linear_terms[h] + gamma^2 square, with square > 0.
        """

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        statistics: dict[str, ChunkFunction | None] = {"unit": None, "std": Deviation(honest), "sign": MeanSign(honest)}
        statistic = statistics[self.perturbation]
        along, across = self._sent_factors(
            RowGeometry.of(without_statistics(updates, attack_context.context.layout), honest, statistic),
            statistic is None,
        )
        replacement = Along(honest, along, across, statistic)
        return updates.map(Replace.of(attack_context, replacement)), attack_context.weights, attack_context.memory

    def _sent_factors(self, geometry: RowGeometry, unit: bool) -> tuple[float, float]:
        """Return the coefficients (along, across) of the mean and of the statistic row."""
        mean = geometry.mean
        length = sqrt(max(geometry.inner(mean, mean), 0.0))
        if unit and not length:
            return 1.0, 0.0
        side = 1.0 if self.perturbation == "std" else -1.0
        direction = -mean / length if unit else side * geometry.statistic
        square = geometry.inner(direction, direction)
        if not square > 0:
            return 1.0, 0.0
        rows = torch.eye(len(geometry.gram), dtype=torch.float64)[: len(geometry.honest)][geometry.honest]
        linear_terms = (mean - rows) @ geometry.gram @ direction
        gamma = self.gamma(geometry.squares(mean), linear_terms, square, geometry.distances())
        return (1 - gamma / length, 0.0) if unit else (1.0, side * gamma)


@register("attack", "min_max")
@dataclass(frozen=True, kw_only=True)
class MinMax(BoundedAttack):
    """Min-Max: perturbs the mean until its largest distance to an honest update equals their diameter.

    g_i <- mean + gamma * p;  gamma largest with max_j |g_i - g_j| <= max_jk |g_j - g_k| over honest j, k

    p ("perturbation"): -mean / |mean| ("unit"), std ("std") or -sign(mean) ("sign") of the honest rows, std with 1 / h;
    the papers' -std is of gradients, whose negatives updates are.  Without honest rows nothing is changed.

    >>> MinMax(perturbation="sign")([[1.0], [3.0], [9.0]], byzantine=[2])
    tensor([[1.],
            [3.],
            [1.]])

    Source: V. Shejwalkar, A. Houmansadr, Manipulating the Byzantine: Optimizing model poisoning attacks and defenses
    for federated learning, NDSS 2021, AGR-agnostic min-max. The bound is a quadratic in gamma for every honest row: its
    least root is what their halving search (algorithm 1) approaches.
    """

    display_name = "Min-Max"
    classification = Classification("omniscient", free=("perturbation",))

    def gamma(self, excess: Tensor, linear_terms: Tensor, square: float, distances: Tensor) -> float:
        room = (distances.max() - excess).clamp_min(0)
        roots = (-linear_terms + (linear_terms.square() + square * room).sqrt()) / square
        return float(roots.min().clamp_min(0))


@register("attack", "min_sum")
@dataclass(frozen=True, kw_only=True)
class MinSum(BoundedAttack):
    """Min-Sum: perturbs the mean until its sum of squared distances equals the largest of an honest update.

    g_i <- mean + gamma * p;  gamma largest with sum_j |g_i - g_j|^2 <= max_j sum_k |g_j - g_k|^2 over honest j, k

    p ("perturbation"): -mean / |mean| ("unit"), std ("std") or -sign(mean) ("sign") of the honest rows, std with 1 / h;
    the papers' -std is of gradients, whose negatives updates are.  Without honest rows nothing is changed.

    The authors' code has min_j in place of max_j, which bound = "code" follows. Its perturbation is shorter, and so
    harder to detect.

    >>> MinSum(perturbation="sign")([[1.0], [3.0], [9.0]], byzantine=[2])
    tensor([[1.],
            [3.],
            [1.]])

    Source: V. Shejwalkar, A. Houmansadr, Manipulating the Byzantine: Optimizing model poisoning attacks and defenses
    for federated learning, NDSS 2021, AGR-agnostic min-sum; gamma in closed form, as for min_max.
    """

    bound: Annotated[
        Literal["paper", "code"],
        Field(description="the largest honest sum of distances, as in the paper, or the smallest, as in its code"),
    ] = "paper"

    display_name = "Min-Sum"
    classification = Classification("omniscient", free=("perturbation", "bound"))

    def gamma(self, excess: Tensor, linear_terms: Tensor, square: float, distances: Tensor) -> float:
        sums = distances.sum(1)
        limit = sums.max() if self.bound == "paper" else sums.min()
        room = float(limit - excess.sum())
        return sqrt(max(room, 0.0) / (len(excess) * square))  # the linear terms sum to 0
