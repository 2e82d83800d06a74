"""AlignIns, a defence against backdoors that inspects the direction of every update."""

from dataclasses import dataclass
from typing import Annotated

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.aggregation.base import BaseRule
from fedgen.aggregation.filtering import clipped_mean, cosines, gram_with_model
from fedgen.basics.classification import Classification
from fedgen.contracts import Aggregation, Context, Rows
from fedgen.parameters import Array
from fedgen.registry import register


@register("rule", "alignins")
@dataclass(frozen=True, kw_only=True)
class AlignIns(BaseRule):
    """AlignIns: clipped mean of the updates whose direction and signs are aligned as usual. Weights are ignored.

    TDA_i = cos(g_i, w), w the global model;  MPSA_i = the fraction of the `top` largest |g_ij| whose sign is the
    majority's, sign(sum_k sign(g_kj));  L = the i whose |x_i - median(x)| / std(x) is within the radius for both;
    aggregate = mean over L of g_i min(1, c / |g_i|), c = median over L of |g_i|; zero if L is empty

    As in the authors' code, std divides by n, and c is the lower median. Magnitudes are compared in float32, and those
    that tie for the last place count in proportion. Since c comes from L, it is no bound if attackers dominate L.

    Source: J. Xu, Z. Zhang, R. Hu, Detecting backdoor attacks in federated learning via direction alignment
    inspection, arXiv 2503.07978 (2025), algorithm 1.
    """

    top: Annotated[float, Field(gt=0, le=1, description="fraction of the coordinates whose signs are inspected")] = 0.3
    cosine_radius: Annotated[float, Field(gt=0, description="largest z-score of the cosine (lambda_c)")] = 1.0
    sign_radius: Annotated[float, Field(gt=0, description="largest z-score of the sign agreement (lambda_s)")] = 1.0

    display_name = "AlignIns"
    classification = Classification("robust", free=("top", "cosine_radius", "sign_radius"))
    impaired_by = ("different_coordinates",)

    @property
    def host(self) -> bool:
        return True

    @property
    def uses_model(self) -> bool:
        return True

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        gram = gram_with_model(updates, context)
        count = max(1, int(self.top * (updates.size - context.layout.of_statistics.size)))
        kept = _usual(cosines(gram)[-1, :-1], self.cosine_radius)
        kept &= _usual(sign_agreement(updates, len(weights), count), self.sign_radius)
        norms = np.sqrt(np.diagonal(gram)[:-1])
        bound = float(np.quantile(norms[kept], 0.5, method="lower")) if kept.any() else 0.0
        return clipped_mean(updates, kept, norms, bound)


def _usual(values: Array, radius: float) -> Array:
    """Return bool[n], the values within `radius` standard deviations of their median, up to rounding."""
    usual: Array = np.abs(values - np.median(values)) <= radius * values.std() + 1e-12
    return usual


DIGITS = ((20, 11), (10, 10), (0, 10))
"""(shift, bits) of the digits of a float32 without its sign. Such floats are ordered like their bit patterns."""


def sign_agreement(updates: Rows, n: int, count: int) -> Array:
    """Return the fraction [n] of each row's `count` largest values with the majority's sign, by radix selection."""
    prefix, wanted = np.zeros(n, np.int32), np.full(n, count)
    for shift, bits in DIGITS:
        counts = sum(each.numpy() for each in updates.each(Histogram(prefix, shift, bits)))
        from_top = np.cumsum(np.fliplr(counts), axis=1)
        place = (from_top < wanted[:, None]).sum(1)
        wanted = wanted - np.where(place > 0, from_top[np.arange(n), place - 1], 0)
        prefix = (prefix << bits | (1 << bits) - 1 - place).astype(np.int32)
    above, at, tied = torch.stack(list(updates.each(Agreeing(prefix)))).sum(0).numpy()
    fractions: Array = (above + wanted * at / tied) / count
    return fractions


def _magnitudes(chunk: Tensor) -> Array:
    return chunk.float().abs().numpy().view(np.int32)


@dataclass(frozen=True)
class Histogram:
    """Maps chunk[n, c] to int32[n, 2^bits], the counts of a digit among the magnitudes that begin with prefix[n]."""

    prefix: Array
    shift: int
    bits: int

    def __call__(self, chunk: Tensor) -> Tensor:
        counts = np.zeros((len(chunk), 1 << self.bits), np.int32)
        for row, digits in enumerate(_magnitudes(chunk) >> self.shift):
            matching = digits[digits >> self.bits == self.prefix[row]]
            counts[row] = np.bincount(matching & (1 << self.bits) - 1, minlength=1 << self.bits)
        return torch.from_numpy(counts)


@dataclass(frozen=True)
class Agreeing:
    """Maps chunk[n, c] to int64[3, n]: the agreeing coordinates above and at the magnitudes limit[n], and all at it."""

    limit: Array

    def __call__(self, chunk: Tensor) -> Tensor:
        signs = chunk.sign().float()
        agrees = (signs == signs.sum(0).sign()).numpy()
        magnitudes = _magnitudes(chunk)
        tied = magnitudes == self.limit[:, None]
        masks = agrees & (magnitudes > self.limit[:, None]), agrees & tied, tied
        return torch.tensor([[np.count_nonzero(row) for row in mask] for mask in masks])
