"""FoolsGold: clients with similar updates weigh less."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import GramRule, Weighing, check_finite, finite_gram
from fedgen.aggregation.fldetector import EveryNth
from fedgen.aggregation.normalised_mean import inverse
from fedgen.basics.classification import Classification
from fedgen.basics.idle import NoEffect
from fedgen.contracts import Aggregation, Columns, Context, GramWeights, Rows
from fedgen.machine.device import on_host
from fedgen.parameters import Array, Tensors
from fedgen.registry import register
from fedgen.rows import Combine, LocalRows
from fedgen.settings.idle import without


@register("rule", "foolsgold")
@dataclass(frozen=True, kw_only=True)
class FoolsGold(GramRule):
    """FoolsGold: down-weights clients whose past updates are alike; tolerates many sybils but no single attacker.

    H_i = the sum of all updates of client i so far;  s_ij = cosine of H_i and H_j, times m_i / m_j where m_j > m_i,
    m_i = max_{j != i} s_ij;  a_i = 1 - max_j s_ij, scaled to a largest of 1, then logit(a_i) + 0.5, all clipped to
    0 .. 1;  aggregate = sum_i a_i g_i / sum_i a_i, the mean where every a_i is 0.  Weights are ignored.

    The server keeps one sum per client, so larger models are represented by `columns` evenly spaced coordinates.

    >>> FoolsGold()([[1.0, 0.0], [0.0, 1.0], [5.0, 5.0], [5.0, 5.0]]).coefficients.tolist()
    [0.5, 0.5, 0.0, 0.0]

    Source: C. Fung, C. Yoon, I. Beschastnikh, Mitigating sybils in federated learning poisoning, arXiv 1808.04866
    (2020), algorithm 1, with equal importance of all coordinates.
    """

    history: Annotated[bool, Field(description="compare the clients' sums of updates, not one round's")] = True
    columns: Annotated[int, Field(ge=1, description="largest number of coordinates that are remembered")] = 1_000_000
    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (without("history", "columns"),)

    display_name = "FoolsGold"
    classification = Classification("robust", free=("history", "columns"))

    def minimum(self, f: int) -> int:
        return 1

    def gram_weights(self) -> GramWeights | None:
        return None if self.history else super().gram_weights()

    def gathered_columns(self, slices: Sequence[Columns]) -> int:
        size = slices[-1].stop
        return len(range(0, size, EveryNth.for_at_most(self.columns, size).stride)) if self.history else 0

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        if not self.history:
            return super().aggregate(updates, weights, context)
        sampled = on_host(updates.map(EveryNth.for_at_most(self.columns, updates.size)).collect())
        check_finite(sampled.isfinite().all(1).numpy())
        memory = _with_updates(context.memory, context.clients, sampled)
        sums = memory["sums"][torch.searchsorted(memory["clients"], context.clients.contiguous())]
        coefficients = self.coefficients(torch.from_numpy(finite_gram(LocalRows(sums))), weights, context)
        return Aggregation(updates.map(Combine(coefficients[None])).collect()[0], coefficients, memory)

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        n = len(gram)
        scale = inverse(np.sqrt(np.diagonal(gram)))
        similar = gram * scale[:, None] * scale[None, :]
        np.fill_diagonal(similar, -np.inf)
        most = similar.max(1)
        with np.errstate(divide="ignore", invalid="ignore"):
            pardoned = similar * np.where(most[None, :] > most[:, None], most[:, None] / most[None, :], 1)
            trust = np.clip(1 - pardoned.max(1), 0, 1) if n > 1 else np.ones(1)
            trust = trust / trust.max() if trust.max() > 0 else np.ones(n)
            trust = np.clip(np.log(trust / (1 - trust)) + 0.5, 0, 1)
        return Weighing(trust / trust.sum() if trust.sum() > 0 else np.full(n, 1 / n))


def _with_updates(memory: Tensors, senders: Tensor, updates: Tensor) -> Tensors:
    """Add the updates[n, c] of senders[n] to a memory of sorted clients[N] and their sums[N, c], on the host."""
    has_same_columns = "sums" in memory and memory["sums"].shape[1] == updates.shape[1]  # not after a setup exchange
    known = on_host(memory["clients"]) if has_same_columns else senders[:0]
    clients = torch.cat([known, senders]).unique()
    sums = torch.zeros(len(clients), updates.shape[1], dtype=torch.promote_types(updates.dtype, torch.float32))
    if has_same_columns:
        sums[torch.searchsorted(clients, known)] = on_host(memory["sums"]).to(sums)
    sums.index_add_(0, torch.searchsorted(clients, senders.contiguous()), updates.to(sums))
    return {"clients": clients, "sums": sums.nan_to_num_()}  # finite updates must not add up to infinity
