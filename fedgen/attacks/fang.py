"""Fang's directed-deviation attacks on Krum and on the trimmed mean."""

from dataclasses import dataclass
from math import sqrt
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import squared_distances
from fedgen.aggregation.krum import krum_order
from fedgen.aggregation.running_statistics import without_statistics
from fedgen.attacks.base import AttackerDraws, BaseAttack, OnUpdates, Replace, ToUpdates
from fedgen.attacks.omniscient import Along, MeanSign, RowGeometry, honest_mean
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register


@register("attack", "fang_krum")
@dataclass(frozen=True, kw_only=True)
class FangKrum(BaseAttack):
    """Sends the opposite sign of the honest mean, with the largest magnitude that Krum still selects.

    g_i <- -lambda * sign(mean) for all c Byzantine i;  lambda is halved from the paper's bound until Krum takes it, or
    until it is below `least`:

    lambda <= sqrt(min_j sum of the n - c - 2 least |g_j - g_k|^2 over honest k / ((n - 2 c - 1) d))
              + max_j |g_j| / sqrt(d)

    All distances come from one extended Gram matrix.  Without honest rows nothing is changed.

    >>> FangKrum()([[-1.0], [1.0], [9.0], [11.0], [13.0], [0.0], [0.0]], byzantine=[5, 6])[5]
    tensor([-0.6088])

    Source: M. Fang et al., Local model poisoning attacks to Byzantine-robust federated learning, arXiv 1911.11815
    (2020), "attacking Krum", full knowledge. Rows are differences from the received model here, so w_Re is 0; all
    Byzantine clients send the same row; in the paper the others differ slightly.
    """

    least: Annotated[float, Field(gt=0, description="smallest lambda that is tried")] = 1e-5
    omniscient: ClassVar[bool] = True

    display_name = "Fang (Krum)"
    classification = Classification("omniscient", free=("least",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        sign = MeanSign(honest)
        start = attack_context.start  # of peers that send models; Krum would never select a model near 0
        changes = updates.map(ToUpdates(start))
        geometry = RowGeometry.of(without_statistics(changes, attack_context.context.layout), honest, sign)
        size = self._size(geometry, updates.size)
        sent = updates.map(Replace.of(attack_context, OnUpdates(start, Along(honest, 0.0, -size, sign))))
        return sent, attack_context.weights, attack_context.memory

    def _size(self, geometry: RowGeometry, d: int) -> float:
        """Search for the magnitude lambda."""
        honest = geometry.honest
        n = len(honest)
        byzantine = int((~honest).sum())
        nearest = geometry.distances().sort(1).values[:, 1 : 1 + max(n - byzantine - 2, 1)].sum(1)
        spread = float(nearest.min()) if len(nearest) else 0.0
        longest = float(geometry.gram.diagonal()[:n][honest].max())
        size = sqrt(spread / (max(n - 2 * byzantine - 1, 1) * d)) + sqrt(max(longest, 0.0) / d)
        while size >= self.least:
            gram = geometry.sent(-size * geometry.statistic)
            if byzantine and not honest[krum_order(squared_distances(gram.numpy()), byzantine)[0]]:
                return size
            size /= 2
        return size


@register("attack", "fang_trimmed_mean")
@dataclass(frozen=True, kw_only=True)
class FangTrimmedMean(BaseAttack):
    """Sends, in every coordinate, a little more than the honest extreme on the side away from the honest mean's sign.

    where the honest mean rises (sign 1): g_ij drawn from [min / b, min] if min > 0, else [b * min, min];
    where it falls (sign -1): from [max, b * max] if max > 0, else [max, max / b];
    min and max over the honest rows of column j, drawn by client i, round and column j;  sign 0: 0

    Without honest rows nothing is changed.

    >>> sent = FangTrimmedMean()([[1.0, -4.0], [2.0, -2.0], [0.0, 0.0]], byzantine=[2])[2]
    >>> bool(0.5 <= sent[0] <= 1), bool(-2 <= sent[1] <= -1)
    (True, True)

    Source: M. Fang et al., Local model poisoning attacks to Byzantine-robust federated learning, arXiv 1911.11815
    (2020), "attacking trimmed mean", full knowledge; it serves against the median too. The paper's attack acts on
    models, this one on differences from the received model, as in later work.
    """

    b: Annotated[float, Field(gt=1, description="how far beyond the extreme, as a factor")] = 2.0
    omniscient: ClassVar[bool] = True

    display_name = "Fang (trimmed mean)"
    classification = Classification("omniscient", free=("b",))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        honest = ~attack_context.byzantine
        if not honest.any():
            return updates, attack_context.weights, attack_context.memory
        replacement = Beyond(attack_context.byzantine, self.b, AttackerDraws.of(attack_context, "fang_trimmed_mean"))
        return updates.map(Replace.of(attack_context, replacement)), attack_context.weights, attack_context.memory


@dataclass(frozen=True)
class Beyond:
    """chunk[n, c] -> [n, c]: the Byzantine rows beyond the honest extremes."""

    byzantine: Tensor
    b: float
    draws: AttackerDraws

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        byzantine = self.byzantine.to(chunk.device)
        honest = chunk[~byzantine]
        sign = honest_mean(chunk, ~self.byzantine)[0].sign()
        extreme = torch.where(sign > 0, honest.amin(0), honest.amax(0))
        stretch = torch.where(extreme * sign > 0, 1 / self.b, self.b)
        reach = (stretch - 1) * extreme * self.draws.uniform(columns, chunk.device).to(chunk)
        sent = torch.zeros_like(chunk)
        sent[byzantine] = torch.where(sign == 0, 0.0, extreme + reach)
        return sent
