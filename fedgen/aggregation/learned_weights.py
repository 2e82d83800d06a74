"""A mean whose weights the server learns on a few samples of its own."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BaseRule, check_finite
from fedgen.basics.arrays import first_by_key
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Diagnostics, ReportContext, Rows
from fedgen.exhibits import ReportItem, Table
from fedgen.machine.device import on_host
from fedgen.parameters import Array, Tensors
from fedgen.registry import register
from fedgen.rows import Combine

CLIENTS, RECORDS = "learned_weights.clients", "learned_weights.records"
"""Memory keys: the sorted clients int64[N] that the rule has weighed, and their records float64[N, 3]."""

LOGIT, ROUNDS, TOTAL_WEIGHT = range(3)
"""Columns: a client's last logit, the rounds in which it was weighed, and the sum of its weights in equal shares."""

MAX_REPORTED_CLIENTS = 100

MAX_GAIN, MAX_LOSS = 1.0, 3.0
"""The largest rise and fall of a logit in one round. The rise is smaller, as an attacker may also lower the loss."""

NEEDS_RUN = (
    "it needs the gradient of the loss on the server's samples, which only a run of fedgen can compute; "
    "use it in fedgen.run, or choose another rule"
)


@register("rule", "learned_weights")
@dataclass(frozen=True, kw_only=True)
class LearnedWeights(BaseRule):
    """A mean whose weights lower the loss on a few samples of the server. The clients' own weights are ignored.

    The updates g_i are clipped to their median norm. Each client's logit z_i begins at `retention` times its last
    value, and takes `steps` steps:

    a = softmax(z), with no a_i above cap / n;  h_i = <g_i, gradient of the loss at the model + sum_j a_j g_j>
    z_i <- z_i - clip((h_i - median h) / median |h - median h|, -1, 3) / steps

    The aggregate is sum_i a_i g_i with the final weights. The logits are stored with a median of 0, and that of an
    absent client does not change. Both medians need an honest majority.

    The loss does not reveal a small bias that accumulates over many rounds, such as that of ALIE. A run therefore adds
    the wrapper `history` if all clients take part in every round.

    Source: fedgen's own rule. SmartFL (Y. Xie et al., arXiv 2211.05554) also learns the weights on samples of the
    server, without the clipping, the cap and the memory.
    """

    root_samples: Annotated[
        int, Field(ge=1, description="number of held-out samples on which the server learns the weights")
    ] = 30
    steps: Annotated[int, Field(ge=1, description="number of gradients on these samples in a round")] = 3
    cap: Annotated[
        float, Field(gt=1, allow_inf_nan=False, description="largest weight, as a multiple of the equal share")
    ] = 1.5
    retention: Annotated[
        float, Field(ge=0, lt=1, description="fraction of a client's logit that carries over to its next round")
    ] = 0.8

    without_f = "same"
    classification = Classification("robust", free=("root_samples", "steps", "cap", "retention"))

    @property
    def uses_loss_gradient(self) -> bool:
        return True

    def gathered_columns(self, slices: Sequence[Columns]) -> int:
        return len(slices)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        if context.loss_gradient is None:
            raise ValueError(f"{type(self).__name__}: {NEEDS_RUN}")
        norms = updates.norms().numpy()
        check_finite(np.isfinite(norms))
        limit = np.median(norms)
        clipping = np.divide(limit, norms, out=np.ones_like(norms), where=norms > limit)

        def combine(logits: Array) -> tuple[Tensor, Tensor]:
            coefficients = torch.from_numpy(capped_softmax(logits, self.cap) * clipping)
            return updates.map(Combine(coefficients[None])).collect()[0], coefficients

        known, records = _records_with(context.memory, context.clients)
        places = known.searchsorted(context.clients.numpy())
        logits = self.retention * records[places, LOGIT]
        for _ in range(self.steps):
            gradient = context.loss_gradient(combine(logits)[0])
            products = on_host(updates.map(InnerProducts(gradient)).collect()).sum(1).numpy()
            logits = logits - _relative_harm(clipping * products) / self.steps

        aggregate, coefficients = combine(logits)
        shares = capped_softmax(logits, self.cap)
        records[places, LOGIT] = logits - np.median(logits)
        np.add.at(records[:, ROUNDS], places, 1)  # a buffer may hold several updates of one client
        np.add.at(records[:, TOTAL_WEIGHT], places, shares * len(shares))
        memory = {CLIENTS: torch.from_numpy(known), RECORDS: torch.from_numpy(records)}
        diagnostics = Diagnostics(by_row={"weight": torch.from_numpy(shares)})
        return Aggregation(aggregate, coefficients, memory, diagnostics)

    def exhibits(self, memory: Tensors, context: ReportContext) -> Sequence[ReportItem]:
        if CLIENTS not in memory:
            return []
        clients, records = memory[CLIENTS].numpy(), memory[RECORDS].numpy()
        mean_weights = (records[:, TOTAL_WEIGHT] / records[:, ROUNDS]).round(2)
        shown = first_by_key(np.arange(len(clients)), mean_weights, MAX_REPORTED_CLIENTS)
        lowest = [
            (context.names[client] if context.names else client, round(total / rounds, 2), int(rounds), round(logit, 2))
            for client, (logit, rounds, total) in zip(clients[shown].tolist(), records[shown].tolist(), strict=True)
        ]
        title = "The clients with the lowest learned weights (1 is the equal share; rounds of exclusion do not count)"
        return [
            Table("learned-weights", title, ("client", "mean weight", "rounds weighed", "last logit"), tuple(lowest))
        ]


def capped_softmax(logits: Array, cap: float) -> Array:
    """Return weights float64[n] that sum to 1. Those above cap / n are cut to it, and the others share the excess.

    >>> capped_softmax(np.array([9.0, 0.0, 0.0]), cap=1.5).tolist()
    [0.5, 0.25, 0.25]
    """
    limit = cap / len(logits)
    weights = np.full(len(logits), limit)
    is_free = np.ones(len(logits), dtype=bool)
    while is_free.any():
        powers = np.exp(logits[is_free] - logits[is_free].max())
        weights[is_free] = powers / powers.sum() * (1 - limit * np.count_nonzero(~is_free))
        if weights.max() <= limit:
            break
        is_free &= weights <= limit
        weights = weights.clip(max=limit)
    return weights


def _relative_harm(harm: Array) -> Array:
    """Convert harm[n] to clipped median absolute deviations. A gradient that is not finite tells nothing apart."""
    if not np.isfinite(harm).all():
        return np.zeros_like(harm)
    offsets = harm - np.median(harm)
    scale = max(float(np.median(np.abs(offsets))), 1e-30)
    clipped: Array = np.clip(offsets / scale, -MAX_GAIN, MAX_LOSS)
    return clipped


def _records_with(memory: Tensors, clients: Tensor) -> tuple[Array, Array]:
    """Return the sorted clients int64[N] of the memory and of clients[n], and a copy of their records float64[N, 3]."""
    senders = np.unique(clients.numpy())
    if CLIENTS not in memory:
        return senders, np.zeros((len(senders), 3))
    known = memory[CLIENTS].numpy()
    places = known.searchsorted(senders)
    is_new = known.take(places, mode="clip") != senders
    records = np.insert(memory[RECORDS].numpy(), places[is_new], 0, axis=0)
    return np.insert(known, places[is_new], senders[is_new]), records


@dataclass(frozen=True)
class InnerProducts:
    """Maps chunk[n, c] to float64[n, 1], the inner products of its rows with these columns of vector[d]."""

    vector: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        wide = chunk.double()
        return wide @ self.vector[columns, None].to(wide)
