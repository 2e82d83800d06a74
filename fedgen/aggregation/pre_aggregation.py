"""Pre-aggregation wrappers: nearest-neighbour mixing, bucketing and norm clipping."""

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import GramRule, RuleWrapper, Weighing, finite_gram, squared_distances
from fedgen.aggregation.filtering import EXCLUDED
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Context, GramWeights, Rows, Rule
from fedgen.machine.device import on_host
from fedgen.parameters import Array, Tensors
from fedgen.registry import register
from fedgen.rows import Combine


class MixingWrapper(RuleWrapper, GramRule):
    """A wrapper that passes k mixed rows A g with weights A w to the inner rule; a Gram rule needs only A K A^T."""

    inner: Rule

    def gram_weights(self) -> GramWeights | None:
        return self.coefficients if self.inner.gram_weights() else None

    @abstractmethod
    def mixing(self, gram: Array, context: Context) -> Array:
        """Return the mixing matrix A, float64[k, n]."""

    def weigh(self, gram: Array, weights: Array, context: Context) -> Weighing:
        mixing = self.mixing(gram, context)
        shares = self.shares(mixing, weights)
        mixed = mixing @ gram @ mixing.T
        context = self.inside(mixing, context)
        if isinstance(self.inner, GramRule):
            inner = self.inner.weigh(mixed, shares, context)
            return Weighing(mixing.T @ inner.coefficients, self._for_senders(inner.by_row, mixing))
        coefficients = self.inner.gram_weights()
        assert coefficients is not None
        return Weighing(mixing.T @ coefficients(torch.from_numpy(mixed), torch.from_numpy(shares), context).numpy())

    def places(self, mixing: Array) -> Array:
        """Return int64[n], the mixed row that stands for each row."""
        return np.arange(mixing.shape[1]) if len(mixing) == mixing.shape[1] else np.asarray(mixing.argmax(0))

    def _for_senders(self, by_row: Mapping[str, Array], mixing: Array) -> dict[str, Array]:
        """Convert diagnostics {name: [k]} of the mixed rows to [n].

        A row is excluded if no kept mixed row contains it. Values of rows that mix several senders are named
        "mixed_...", because they do not describe what one client sent.
        """
        prefix = "mixed_" if np.count_nonzero(mixing) > len(mixing) else ""
        converted = {prefix + name: values[self.places(mixing)] for name, values in by_row.items() if name != EXCLUDED}
        if EXCLUDED in by_row:
            converted[EXCLUDED] = ~mixing[by_row[EXCLUDED] == 0].any(0)
        return converted

    def inside(self, mixing: Array, context: Context) -> Context:
        return context

    def mixed_weights(self, mixing: Array, weights: Array) -> Array:
        mixed: Array = mixing @ weights
        return mixed

    def shares(self, mixing: Array, weights: Array) -> Array:
        """Return the weights [k] of the mixed rows; exactly 1 if all input weights are equal."""
        alike = bool((weights == weights[0]).all())
        return np.ones(len(mixing)) if alike else self.mixed_weights(mixing, weights)

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        if self.gram_weights() and not self.has_memory:
            return super().aggregate(updates, weights, context)
        mixing = self.mixing(finite_gram(updates), context)
        mixed = updates.map(Combine(torch.from_numpy(mixing)))
        shares = torch.from_numpy(self.shares(mixing, weights.numpy()))
        inner = self.inner.aggregate(mixed, shares, self.inside(mixing, context))

        def for_senders(by_row: Tensors) -> Tensors:
            arrays = {name: on_host(values).numpy() for name, values in by_row.items()}
            return {name: torch.from_numpy(values) for name, values in self._for_senders(arrays, mixing).items()}

        return inner.for_rows(torch.from_numpy(mixing.T).matmul, for_senders)


@register("rule_wrapper", "nnm")
@dataclass(frozen=True, kw_only=True)
class NearestNeighbourMixing(MixingWrapper):
    """Nearest-neighbour mixing: replaces every update by the mean of its n - f nearest, including itself.

    g_i <- mean of the n - f rows g_j with the least |g_i - g_j|^2;  n >= 2 f + 1

    Source: Y. Allouah et al., Fixing by mixing: A recipe for optimal Byzantine ML under heterogeneity, arXiv 2302.01772
    (2023), algorithm 2.
    """

    inner: Rule

    display_name = "NNM"
    without_f = "mean"
    classification = Classification("robust")

    def minimum(self, f: int) -> int:
        return max(2 * f + 1, self.inner.minimum(f))

    def mixing(self, gram: Array, context: Context) -> Array:
        n = len(gram)
        nearest = np.argsort(squared_distances(gram), axis=1, kind="stable")[:, : n - context.f]
        mixing = np.zeros((n, n))
        np.put_along_axis(mixing, nearest, 1 / nearest.shape[1], axis=1)
        return mixing


@register("rule_wrapper", "bucketing")
@dataclass(frozen=True, kw_only=True)
class Bucketing(MixingWrapper):
    """Bucketing: shuffles the updates and passes the means of buckets of `size` to the inner rule.

    g_k <- mean of the rows of bucket k, of ceil(n / size) buckets, up to f of which contain a Byzantine row;
    f * size < n / 2

    Source: S. P. Karimireddy et al., Byzantine-robust learning on heterogeneous datasets via bucketing,
    arXiv 2006.09365 (2022), algorithm 1. The shuffle is drawn from the experiment's streams, by the clients' numbers
    and the round.
    """

    inner: Rule
    size: Annotated[int, Field(ge=1, description="number of updates per bucket")] = 2

    without_f = "inner"
    classification = Classification("robust", free=("size",))

    def minimum(self, f: int) -> int:
        return max(2 * f * self.size + 1, self.size * (self.inner.minimum(f) - 1) + 1)

    def mixing(self, gram: Array, context: Context) -> Array:
        keys = context.streams.words("bucketing", context.round, context.clients, 1)[:, 0]
        order = keys.argsort(kind="stable")
        buckets = np.split(order, range(self.size, len(order), self.size))
        mixing = np.zeros((len(buckets), len(order)))
        for place, bucket in enumerate(buckets):
            mixing[place, bucket] = 1 / len(bucket)
        return mixing

    def places(self, mixing: Array) -> Array:
        return np.asarray(mixing.argmax(0))

    def inside(self, mixing: Array, context: Context) -> Context:
        return replace(context, clients=torch.arange(len(mixing)))


class Clipping(MixingWrapper):
    """Clipped rows, each of which keeps its weight."""

    keeps_weights: ClassVar[bool] = True

    def mixed_weights(self, mixing: Array, weights: Array) -> Array:
        return weights


@register("rule_wrapper", "clip")
@dataclass(frozen=True, kw_only=True)
class StaticClipping(Clipping):
    """Clips every update to a fixed L2 norm.

    g_i <- g_i min(1, radius / |g_i|)

    Source: none; norm clipping is a standard defence.
    """

    inner: Rule
    radius: Annotated[float, Field(gt=0, description="clipping norm (L2)")] = 1.0

    classification = Classification("robust", free=("radius",))

    def mixing(self, gram: Array, context: Context) -> Array:
        return _clip_factors(np.sqrt(np.diagonal(gram)), self.radius)


@register("rule_wrapper", "arc")
@dataclass(frozen=True, kw_only=True)
class AdaptiveClipping(Clipping):
    """Adaptive robust clipping: clips the k largest updates to the norm of the next largest.

    k = floor(2 f (n - f) / n);  g_i <- g_i min(1, r / |g_i|), r = the (k + 1)-th largest |g_j|;  n >= 2 f + 1

    Source: Y. Allouah et al., Adaptive Gradient Clipping for Robust Federated Learning, arXiv 2405.14432 (2024),
    algorithm 2.
    """

    inner: Rule

    display_name = "ARC"
    without_f = "inner"
    classification = Classification("robust")

    def mixing(self, gram: Array, context: Context) -> Array:
        lengths = np.sqrt(np.diagonal(gram))
        n = len(gram)
        clipped = 2 * context.f * (n - context.f) // n
        return _clip_factors(lengths, float(np.sort(lengths)[n - 1 - clipped]))


def _clip_factors(lengths: Array, radius: float) -> Array:
    return np.diag(np.minimum(1, np.divide(radius, lengths, out=np.ones_like(lengths), where=lengths > 0)))
