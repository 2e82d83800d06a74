"""FLDetector, which removes clients whose updates are inconsistent with their own earlier ones."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BaseRule, check_finite
from fedgen.aggregation.filtering import EXCLUDED
from fedgen.aggregation.median import median
from fedgen.aggregation.running_statistics import Blank
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Columns, Context, Diagnostics, Rows
from fedgen.parameters import Array, Tensors
from fedgen.registry import register
from fedgen.rows import Combine, Select

REFERENCE_SAMPLES = 20
"""The number B of uniform samples of the gap statistic."""


@register("rule", "fldetector")
@dataclass(frozen=True, kw_only=True)
class FLDetector(BaseRule):
    """FLDetector: removes clients whose updates deviate from what their last ones predict. Weights are ignored.

    d_i = |g_i(t - 1) + H (w_t - w_(t-1)) - g_i(t)|, divided by its mean over the clients;  H = the L-BFGS Hessian from
    the last `window` differences of models and aggregates;  score_i = the mean of the client's last `window` d_i

    Distances are measured after `start` aggregations, and clustered once there are `window` of them. As soon as the gap
    statistic finds more than one cluster of scores, the upper cluster of 2-means is removed for the rest of the run.
    The remaining rows are aggregated by `base`. Attackers that are more predictable than honest clients make it remove
    the honest ones.

    The paper then restarts training; here it continues, so earlier damage stays. With client sampling, a client gets a
    distance only in the second of two consecutive rounds. The server keeps n + 2 `window` vectors, so larger models are
    represented by `columns` evenly spaced coordinates.

    Source: Z. Zhang, X. Cao, J. Jia, N. Z. Gong, FLDetector: Defending federated learning against model poisoning
    attacks via detecting malicious clients, arXiv 2207.09209 (2022), algorithms 1 to 3.
    """

    window: Annotated[int, Field(ge=1, description="number of past rounds in the Hessian and the score (N)")] = 10
    start: Annotated[int, Field(ge=2, description="number of aggregations before the first distance")] = 50
    base: Annotated[Literal["median", "mean"], Field(description="rule for the clients that remain")] = "median"
    columns: Annotated[int, Field(ge=1, description="largest number of coordinates that are remembered")] = 1_000_000

    display_name = "FLDetector"
    classification = Classification("robust", free=("window", "start", "base", "columns"))
    impaired_by = ("sparse_updates", "changing_directions")

    @property
    def host(self) -> bool:
        return True

    @property
    def uses_model(self) -> bool:
        return True

    def gathered_columns(self, slices: Sequence[Columns]) -> int:
        size = slices[-1].stop
        return len(range(0, size, EveryNth.for_at_most(self.columns, size).stride))

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        # 1. Take the coordinates that are remembered, of the updates and of the model without its statistics.
        stride = EveryNth.for_at_most(self.columns, updates.size).stride
        sampled = updates.map(EveryNth(stride)).collect()
        check_finite(sampled.isfinite().all(1).numpy())
        blank_statistics = Blank(context.layout.statistics_slice)
        whole_model = blank_statistics(context.reference[None], slice(0, updates.size))
        model = whole_model[0, ::stride].clone()

        # 2. From `start` on, score the clients until some are removed, which happens only once in a run.
        memory = context.memory or _first_memory(sampled, self.window)
        if int(memory["calls"]) >= self.start and not len(memory["removed"]):
            memory = self._update_scores(memory, sampled, model, context.clients)
            is_window_full = int(memory["calls"]) >= self.start + self.window - 1
            if is_window_full:
                memory = {**memory, "removed": _suspects(memory, context)}

        # 3. Aggregate the others. If none is left, all coefficients are 0, and so is the aggregate.
        kept = ~torch.isin(context.clients, memory["removed"])
        coefficients = None
        if self.base == "median" and kept.any():
            aggregate = updates.map(Select(kept)).map(median).collect()[0]
        else:
            coefficients = kept.double() / kept.sum().clamp_min(1)
            aggregate = updates.map(Combine(coefficients[None])).collect()[0]

        # 4. Remember this round. The Hessian needs `window` differences, and so one more model and aggregate.
        remembered = {
            "calls": memory["calls"] + 1,
            "clients": context.clients.clone(),
            "updates": sampled,
            "models": torch.cat([memory["models"], model[None].to(sampled)])[-self.window - 1 :],
            "aggregates": torch.cat([memory["aggregates"], aggregate[None, ::stride]])[-self.window - 1 :],
        }
        return Aggregation(aggregate, coefficients, {**memory, **remembered}, Diagnostics(by_row={EXCLUDED: ~kept}))

    def _update_scores(self, memory: Tensors, updates: Tensor, model: Tensor, clients: Tensor) -> Tensors:
        """Return the memory with the distances of the clients that also took part in the last aggregation."""
        now, before = (clients[:, None] == memory["clients"]).nonzero().unbind(1)
        models = memory["models"].double()
        drift = hessian_product(models.diff(dim=0), memory["aggregates"].double().diff(dim=0), model - models[-1])
        distances = (memory["updates"][before].double() + drift - updates[now]).norm(dim=1)
        if not distances.sum() > 0:
            return memory
        known = torch.cat([memory["known"], clients[now]]).unique()
        history = torch.full((len(known), self.window), -1.0, dtype=torch.float64)
        history[torch.searchsorted(known, memory["known"])] = memory["distances"]
        places = torch.searchsorted(known, clients[now])
        history[places] = torch.cat([history[places, 1:], (distances / distances.mean())[:, None]], dim=1)
        return {**memory, "known": known, "distances": history}


def _first_memory(updates: Tensor, window: int) -> Tensors:
    """Return an empty memory. distances[k, window] belong to the clients known[k], and are -1 until measured."""
    clients = {name: torch.zeros(0, dtype=torch.int64) for name in ("clients", "known", "removed")}
    vectors = dict.fromkeys(("updates", "models", "aggregates"), updates[:0])
    distances = torch.zeros(0, window, dtype=torch.float64)
    return {"calls": torch.zeros(1, dtype=torch.int64), "distances": distances, **clients, **vectors}


@dataclass(frozen=True)
class EveryNth:
    """Maps chunk[n, c] to the columns whose number in the row is a multiple of `stride`."""

    stride: int

    @classmethod
    def for_at_most(cls, columns: int, size: int) -> EveryNth:
        """Choose the smallest stride that leaves at most `columns` of a row's `size` columns."""
        return cls(-(-size // columns))

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return chunk[:, -columns.start % self.stride :: self.stride]


def hessian_product(steps: Tensor, changes: Tensor, vector: Tensor) -> Tensor:
    """Multiply vector[d] by the compact L-BFGS Hessian of steps[k, d] and changes[k, d] (Byrd et al., 1994)."""
    products, squares = steps @ changes.T, steps @ steps.T
    sigma = products[-1, -1] / squares[-1, -1] if squares[-1, -1] > 0 else squares[-1, -1]
    lower = products.tril(-1)
    middle = torch.cat([torch.cat([sigma * squares, lower], 1), torch.cat([lower.T, -products.diag().diag()], 1)])
    sides = torch.cat([sigma * steps, changes])
    product: Tensor = sigma * vector - (torch.linalg.pinv(middle, hermitian=True) @ (sides @ vector)) @ sides
    return product


def _suspects(memory: Tensors, context: Context) -> Tensor:
    """Return the clients with the higher scores if the gap statistic prefers two clusters to one, or else nobody."""
    known, distances = memory["known"], memory["distances"]
    scores = (distances.clamp_min(0).sum(1) / (distances >= 0).sum(1)).numpy()
    if len(scores) < 3 or np.ptp(scores) < 1e-9:
        return known[:0]
    scores = (scores - scores.min()) / np.ptp(scores)
    uniform = context.streams.uniform("fldetector", context.round, torch.arange(REFERENCE_SAMPLES), len(scores))
    one, two, limits = _two_means(np.vstack([scores, uniform.double().numpy()]))
    gain = np.log(one) - np.log(np.maximum(two, 1e-300))
    error = sqrt(1 + 1 / REFERENCE_SAMPLES) * np.log(np.maximum(two[1:], 1e-300)).std()
    clustered = gain[0] - gain[1:].mean() > error  # Gap(2) - Gap(1) > s(2)
    return known[torch.from_numpy(scores > limits[0])] if clustered else known[:0]


def _two_means(values: Array) -> tuple[Array, Array, Array]:
    """Run exact 2-means on each row of values[b, n]; return the inertias of 1 and 2 clusters, and the split."""
    ordered = np.sort(values, axis=1)
    centred = ordered - ordered.mean(1, keepdims=True)
    n = values.shape[1]
    sizes = np.arange(1, n)
    between = centred.cumsum(1)[:, :-1] ** 2 * n / (sizes * (n - sizes))
    total = np.square(centred).sum(1)
    return total, total - between.max(1), ordered[np.arange(len(values)), between.argmax(1)]
