"""The mixture of independent columns that is fitted to noisy counts of pairs, and to sums of products of ranks."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import cos, pi

import numpy as np
import torch
from torch import Tensor

from fedgen.plugins.tables.synthetic.bins import Pairs
from fedgen.plugins.tables.synthetic.grid import Numbers
from fedgen.plugins.tables.synthetic.parts import ColumnParts
from fedgen.plugins.tables.synthetic.ranks import Products
from fedgen.plugins.tables.synthetic.sketch import project_counts

SIMILARITY_WEIGHT = 5.0
"""The weight per column pair of the penalty that keeps components alike, so that noise is not taken for relations."""

MARGINAL_WEIGHT = 10.0
"""The weight of single-column marginals. With less, rows drift to the ends, which gives larger rank products."""

INITIAL_SPREAD = 1.5
"""The standard deviation of the components' initial logits."""

WEIGHT_DECAY = 0.6
"""The weight decay, relative to the learning rate, of a component's group-specific logits."""

BETA1, BETA2, TINY = 0.9, 0.9, 1e-8
"""Adam's betas and epsilon. With a larger beta2, the large early gradients would keep later steps too short."""


@dataclass(frozen=True)
class FitSettings:
    """The settings of a fit: mixture components per group, Adam steps and learning rate."""

    kinds: int = 256
    steps: int = 400
    lr: float = 0.1


@dataclass(frozen=True)
class Mixture:
    """Component weights[groups, K], in rows, and distributions[groups, K, D] over all columns' bin parts."""

    weights: Tensor
    distributions: Tensor


@dataclass(frozen=True)
class MixtureTask:
    """The statistics to which a mixture is fitted, over C bins, their D parts and c columns.

    counts[groups, C, C] are symmetric with noise `deviation`, and between[C, C] masks the pairs of different columns.
    columns[D, c] and cut[D, C] map parts to columns and bins (None: bins are not split). rows[groups] and
    of_parts[groups, D] are the marginal counts, and `products` the sums of rank products.
    """

    counts: Tensor
    between: Tensor
    deviation: float
    columns: Tensor
    rows: Tensor
    of_parts: Tensor
    cut: Tensor | None = None
    products: Products | None = None

    @classmethod
    def of(cls, counts: Numbers, deviation: float, pairs: Pairs, parts: Sequence[ColumnParts] = ()) -> MixtureTask:
        """Build the task from `Pairs.matrices`. Without `parts`, the marginals come from the pairwise counts."""
        column = torch.repeat_interleave(torch.arange(len(pairs.sizes)), torch.tensor(pairs.sizes))
        both = counts + counts.transpose(0, 2, 1)
        rows = counts.sum((1, 2)).clip(1) / len(pairs.of_columns)
        margins = np.split(both.sum(2) / (len(pairs.sizes) - 1), pairs.offsets[1:-1], 1)
        # If counts were only clipped at 0, noise would give every group rows in all bins.
        of_columns = [np.stack([*map(project_counts, of_bins, rows, strict=True)]) for of_bins in margins]
        of_parts = np.hstack(of_columns)
        bins = np.arange(len(column))
        if parts:
            columns = zip(parts, of_columns, strict=True)
            of_parts = rows.sum() * np.hstack([own.of_groups(of_bins) for own, of_bins in columns])
            bins = np.concatenate([first + own.bin for first, own in zip(pairs.offsets, parts, strict=False)])
        return cls(
            counts=torch.from_numpy(both).float(),
            between=(column[:, None] != column).float(),
            deviation=deviation,
            columns=torch.eye(len(pairs.sizes))[column[bins]],
            rows=torch.from_numpy(rows).float(),
            of_parts=torch.from_numpy(of_parts).float(),
            cut=torch.eye(len(column))[bins] if len(bins) > len(column) else None,
        )

    def beside(self, products: Products, counts: Numbers) -> MixtureTask:
        """Add noisy rank products, combined with their estimate from the counts of `Pairs.matrices`."""
        cut = torch.eye(len(self.between)) if self.cut is None else self.cut
        tensors = (each.double().numpy() for each in (self.of_parts, cut, self.columns, self.rows))
        return replace(self, products=products.denoise(counts, self.deviation, *tensors))

    def start(self, kinds: int, seed: int) -> tuple[Tensor, Tensor]:
        """Return the initial (logits, shares): random components that are the same in all groups."""
        random = torch.Generator().manual_seed(seed)
        spread = INITIAL_SPREAD * torch.randn(kinds, len(self.between), generator=random)
        if self.cut is not None:
            spread = spread @ self.cut.T
        return (self.of_parts + 1).log()[:, None] + spread, torch.zeros(len(self.rows), kinds)

    def mixture(self, logits: Tensor, shares: Tensor) -> Mixture:
        """Build the mixture by a softmax of logits[groups, K, D] within each column, and of shares[groups, K]."""
        unnormalised = (logits - logits.amax(2, keepdim=True)).exp() + 1e-30
        return Mixture(
            shares.softmax(1) * self.rows[:, None], unnormalised / ((unnormalised @ self.columns) @ self.columns.T)
        )

    def gradients(self, mixture: Mixture) -> tuple[Tensor, Tensor]:
        """Return the gradients of the loss with respect to logits and shares.

        loss = sum (counts - expected)^2 / (expected + deviation^2 + 1) over pairs of bins, the denominator held fixed,
        + the same for products of ranks + MARGINAL_WEIGHT sum (expected - of_parts)^2 / (of_parts + 1)
        + SIMILARITY_WEIGHT (c - 1) sum_k share_k sum p_k log(p_k / mean_k p_k) for c columns and distributions p_k
        """
        distributions, weights = mixture.distributions, mixture.weights
        scale = 4 / self.between.sum()
        binned = distributions if self.cut is None else distributions @ self.cut
        expected = (binned * weights[..., None]).transpose(1, 2) @ binned
        residual = (expected - self.counts) / (expected + (self.deviation**2 + 1)) * self.between
        pair_gradient = binned @ residual.mul_(scale)
        if self.cut is not None:
            pair_gradient = pair_gradient @ self.cut.T
        if self.products is not None:
            pair_gradient += self.products.pull(distributions, weights, self.rows) * scale
        by_weight = (pair_gradient * distributions).sum(2) / 2
        marginals = (weights[..., None] * distributions).sum(1)
        penalty_gradient = (distributions / (marginals / self.rows[:, None])[:, None]).log_()
        penalty_gradient *= SIMILARITY_WEIGHT * (self.columns.shape[1] - 1) * scale / 2 / self.rows[:, None, None]
        penalty_gradient += (MARGINAL_WEIGHT * scale * (marginals - self.of_parts) / (self.of_parts + 1))[:, None]
        by_weight += (penalty_gradient * distributions).sum(2)
        by_distribution = pair_gradient.add_(penalty_gradient).mul_(weights[..., None])
        weighted = by_distribution.mul_(distributions)
        by_logit = weighted - distributions * ((weighted @ self.columns) @ self.columns.T)
        mean = (by_weight * weights).sum(1, keepdim=True) / self.rows[:, None]
        return by_logit, weights * (by_weight - mean)


def fit_mixture(task: MixtureTask, fit: FitSettings, seed: int) -> Mixture:
    """Fit a mixture with Adam. Groups share their components, and each group tilts all of them alike.

    Other group-specific logits decay unless the counts require them, as a classifier would take them for a relation to
    the label. Source: as T. Liu et al., Iterative methods for private synthetic data, arXiv 2106.07153 (2021), with
    product distributions in place of networks.
    """
    start, shares = task.start(fit.kinds, seed)
    common = torch.zeros_like(start[:1])
    tilts = torch.zeros_like(start[:, :1])
    per_group = torch.zeros_like(start)
    parameters = (common, tilts, per_group, shares)
    moments = [(torch.zeros_like(each), torch.zeros_like(each)) for each in parameters]
    for step in range(fit.steps):
        lr = fit.lr * (1 + cos(pi * step / fit.steps)) / 2
        by_logit, by_share = task.gradients(task.mixture(start + common + tilts + per_group, shares))
        gradients = (by_logit.sum(0, keepdim=True), by_logit.sum(1, keepdim=True), by_logit, by_share)
        for parameter, gradient, (mean, square) in zip(parameters, gradients, moments, strict=True):
            mean.lerp_(gradient, 1 - BETA1)
            square.mul_(BETA2).addcmul_(gradient, gradient, value=1 - BETA2)
            root = (square / (1 - BETA2 ** (step + 1))).sqrt_().add_(TINY)
            parameter.addcdiv_(mean, root, value=-lr / (1 - BETA1 ** (step + 1)))
        per_group.mul_(1 - WEIGHT_DECAY * lr)
    return task.mixture(start + common + tilts + per_group, shares)
