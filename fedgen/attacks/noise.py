"""Noise instead of an update: Gaussian, or uniform."""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import AttackerDraws, BaseAttack, Distort
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.errors import SettingError
from fedgen.parameters import Tensors
from fedgen.registry import register


@register("attack", "gaussian")
@dataclass(frozen=True, kw_only=True)
class Gaussian(BaseAttack):
    """Sends zero-mean Gaussian noise.

    g_ij <- scale * z_ij, z_ij ~ N(0, 1), drawn by client i, round and column j

    >>> sent = Gaussian(scale=2.0)([[0.0] * 1000, [7.0] * 1000], byzantine=[0])
    >>> [round(float(number), 1) for number in (sent[0].std(), sent[1].mean())]
    [2.0, 7.0]

    Source: P. Blanchard et al., Machine learning with adversaries: Byzantine tolerant gradient descent,
    NeurIPS 2017, arXiv 1703.02757, experiments ("Gaussian Byzantine"), scale 200 there.
    """

    scale: Annotated[float, Field(gt=0, description="standard deviation of every coordinate")] = 1.0

    classification = Classification("replacing", free=("scale",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        replacement = GaussianNoise(AttackerDraws.of(attack_context, "gaussian"), self.scale)
        return updates.map(Distort.of(attack_context, replacement)), attack_context.weights, attack_context.memory


@register("attack", "uniform")
@dataclass(frozen=True, kw_only=True)
class Uniform(BaseAttack):
    """Sends uniform noise; the default bounds have a non-zero mean, so independent attackers pull the same way.

    g_ij <- low + (high - low) * u_ij, u_ij uniform in (0, 1), drawn by client i, round and column j;  low < high

    The bounds apply to the update. Without bounds, it lies in (-1, 0): the paper's gradient lies in (0, 1), so it
    lowers the weights. Two such rows have the cosine 3/4.

    >>> sent = Uniform()([[0.0] * 1000, [0.0] * 1000], byzantine=[0, 1])
    >>> 0.7 < sent[0] @ sent[1] / (sent[0].norm() * sent[1].norm()) < 0.8
    tensor(True)

    Source: H. Almasi et al., Flag Aggregator: Scalable distributed training under failures and augmented losses using
    convex optimization, arXiv 2302.05865 (2024), section 3 ("uniformly random gradients").
    """

    low: Annotated[
        float | None, Field(allow_inf_nan=False, description="lower bound of a coordinate; -1, or 0 if `high` is set")
    ] = None
    high: Annotated[
        float | None, Field(allow_inf_nan=False, description="upper bound of a coordinate; 0, or 1 if `low` is set")
    ] = None

    classification = Classification("replacing", free=("low", "high"))

    def __post_init__(self) -> None:
        low, high = self._bounds()
        if low >= high:
            raise SettingError(f"byzantine.attack 'uniform': low = {low} must be less than high = {high}; swap them")

    def _bounds(self) -> tuple[float, float]:
        if self.low is None and self.high is None:
            return -1.0, 0.0
        return 0.0 if self.low is None else self.low, 1.0 if self.high is None else self.high

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        replacement = UniformNoise(AttackerDraws.of(attack_context, "uniform"), *self._bounds())
        return updates.map(Distort.of(attack_context, replacement)), attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class GaussianNoise:
    draws: AttackerDraws
    scale: float

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.scale * self.draws.normal(columns)


@dataclass(frozen=True)
class UniformNoise:
    draws: AttackerDraws
    low: float
    high: float

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.low + (self.high - self.low) * self.draws.uniform(columns, chunk.device)
