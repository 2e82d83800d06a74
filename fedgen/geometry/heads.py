"""Linear heads in closed form, from pooled statistics alone: the same for every partition, with no rounds at all."""

from dataclasses import dataclass
from functools import reduce
from typing import Literal

import torch
from numpy.typing import ArrayLike
from torch import Tensor

from fedgen.geometry.statistics import Scatter, Statistics
from fedgen.parameters import Layout

CANDIDATE_PENALTIES = torch.logspace(4, -3, 29, dtype=torch.float64)
"""The ridge penalties among which "auto" chooses, in units of the mean variance. A tie goes to the largest."""

PARAMETER_COST = 1.4
"""The cost of a degree of freedom in generalised cross-validation, which chooses too small a penalty with 1."""

EMPTY_CLASS_BIAS = -10.0
"""The bias of a class without samples in a model, relative to the mean bias of the others."""


@dataclass(frozen=True)
class Head:
    """Scores x @ weight^T + bias; weight float64[C, d], bias float64[C], minus infinity for classes without samples."""

    weight: Tensor
    bias: Tensor

    def __call__(self, x: ArrayLike | Tensor) -> Tensor:
        """Return the scores float64[s, C] of x[s, d]."""
        return torch.as_tensor(x).double() @ self.weight.mT + self.bias

    def scaled(self, factor: float) -> Head:
        return Head(factor * self.weight, factor * self.bias)


def linear_names(layout: Layout, classes: int, features: int) -> tuple[str, str] | None:
    """Return the names of weight[C, d] and bias[C] if the model is one linear layer, otherwise None.

    >>> linear_names(Layout({"1.weight": (10, 64), "1.bias": (10,)}), 10, 64)
    ('1.weight', '1.bias')
    """
    names_by_shape = {shape: name for name, shape in layout.shapes.items()}
    if set(names_by_shape) != {(classes, features), (classes,)} or len(layout.shapes) != 2:
        return None
    return names_by_shape[classes, features], names_by_shape[classes,]


def row_of(head: Head, layout: Layout) -> Tensor:
    """Convert a head to a model row, centred over the classes to save digits. Empty classes never score best."""
    names = linear_names(layout, *head.weight.shape)
    assert names is not None
    weight = head.weight.clone()
    bias = head.bias.clone()
    has_samples = bias.isfinite()
    if bool(has_samples.any()):
        weight -= weight[has_samples].mean(0)
        bias -= bias[has_samples].mean()
        bias[~has_samples] = EMPTY_CLASS_BIAS
    else:
        bias.zero_()
    weight[~has_samples] = 0.0
    return layout.flatten(dict(zip(names, (weight, bias), strict=True))).to(layout.dtype)


def _mask_empty(head: Head, statistics: Statistics) -> Head:
    empty = statistics.counts <= 0
    return Head(head.weight * ~empty[:, None], head.bias.masked_fill(empty, -torch.inf))


def nearest_mean(statistics: Statistics) -> Head:
    """Build the nearest-mean classifier: weight_c = mean_c, bias_c = -|mean_c|^2 / 2."""
    return _mask_empty(Head(statistics.means, -statistics.means.square().sum(1) / 2), statistics)


def lda(statistics: Statistics, shrinkage: float = 0.3) -> Head:
    """Linear discriminant analysis: the posterior of Gaussian classes with one covariance.

    S = within-class scatter / n + shrinkage tr(.) / d I;  weight_c = S^-1 mean_c;  bias_c = -mean_c^T S^-1 mean_c / 2 +
    log p_c, with p_c the share of class c.

    >>> from fedgen.geometry.statistics import statistics_of
    >>> x, y = [[0.0, 0.0], [1.0, 1.0], [4.0, 0.0], [5.0, 1.0]], [0, 0, 1, 1]
    >>> lda(statistics_of(x, y, classes=2))([[1.5, 0.5], [3.5, 0.5]]).argmax(1)
    tensor([0, 1])

    Source: R. A. Fisher 1936; from pooled statistics as in Z. Guan et al., FedCGS, arXiv 2503.06962 (2025).
    """
    total = float(statistics.counts.sum())
    within = statistics.within().scaled(1 / max(total, 1.0))
    variance = within.trace / within.size or 1.0  # samples that lie on their means: then the nearest mean decides
    directions = within.solve(shrinkage * variance, statistics.means.mT)
    priors = (statistics.counts / max(total, 1.0)).clamp_min(1e-300)
    bias = priors.log() - (statistics.means * directions.mT).sum(1) / 2
    return _mask_empty(Head(directions.mT.contiguous(), bias), statistics)


def ridge(statistics: Statistics, penalty: float | Literal["auto"] = "auto", balanced: bool = True) -> Head:
    """Least squares on one-hot targets, with a bias that is not penalised.

    S = sum (x - m)(x - m)^T over all samples, m their mean;  B = sum (x - m) onehot(y)^T;  weight^T = (S + l I)^-1 B,
    l = penalty tr(S) / d;  bias_c = p_c - weight_c m, with p_c the share of class c.  Neither the units of x nor their
    origin change the scores.  With `balanced` every class has the same weight, n / (C n_c) a sample; without, every
    sample has.  The penalty "auto" is chosen from the statistics, by generalised cross-validation.

    >>> from fedgen.geometry.statistics import statistics_of
    >>> x, y = [[0.0, 0.0], [1.0, 1.0], [4.0, 0.0], [5.0, 1.0]], [0, 0, 1, 1]
    >>> ridge(statistics_of(x, y, classes=2))([[1.5, 0.5], [3.5, 0.5]]).argmax(1)
    tensor([0, 1])

    Source: E. Fani et al., Fed3R, arXiv 2402.01345 (2024), equations 3 and 4; there not balanced, nor centred.
    """
    counts = statistics.counts
    has_samples = counts > 0
    if balanced:
        sample_weights = counts.sum() / (has_samples.sum().clamp_min(1) * counts.clamp_min(1)) * has_samples
        class_scatters = (
            statistics.scatter(label).scaled(weight) for label, weight in enumerate(sample_weights.tolist())
        )
        within = reduce(Scatter.__add__, class_scatters)
    else:
        sample_weights = has_samples.to(counts)
        within = statistics.within()
    class_weights = sample_weights * counts
    total_weight = class_weights.sum().clamp_min(1)
    centre = class_weights @ statistics.means / total_weight
    centred_means = statistics.means - centre
    scatter = within + Scatter(class_weights.sqrt()[:, None] * centred_means)
    class_sums = (class_weights[:, None] * centred_means).mT
    mean_variance = scatter.trace / scatter.size or 1.0  # without samples, the head is zero
    if penalty == "auto":
        errors = _cross_validate(scatter, class_sums, class_weights, CANDIDATE_PENALTIES.to(counts) * mean_variance)
        penalty = float(CANDIDATE_PENALTIES[int(errors.argmin())])
    weight = scatter.solve(penalty * mean_variance, class_sums).mT.contiguous()
    return _mask_empty(Head(weight, class_weights / total_weight - weight @ centre), statistics)


def _cross_validate(scatter: Scatter, class_sums: Tensor, class_weights: Tensor, penalties: Tensor) -> Tensor:
    """Estimate the error of `ridge` on new samples for each of penalties[p], from S, B[d, C] and the class weights.

    error = residual sum of squares / (1 - `PARAMETER_COST` * degrees of freedom / n)^2

    It needs only the statistics, so it spends no privacy beyond theirs.

    Source: G. H. Golub, M. Heath, G. Wahba, Generalized cross-validation as a method for choosing a good ridge
    parameter, Technometrics 21 (1979); the cost is that of Y.-J. Kim, C. Gu, J. R. Stat. Soc. B 66 (2004).
    """
    if scatter.matrix is None:  # fewer rows than features, which may be too many for a dense matrix
        _, singular_values, axes = torch.linalg.svd(scatter.rows.nan_to_num(0, 0, 0), full_matrices=False)
        eigenvalues = singular_values.square() + scatter.isotropic
    else:
        eigenvalues, eigenvectors = torch.linalg.eigh(scatter.dense().nan_to_num(0, 0, 0))
        eigenvalues = eigenvalues.clamp_min(0)
        axes = eigenvectors.mT
    penalised = eigenvalues + penalties[:, None]
    other_axes = scatter.size - len(eigenvalues)  # these have only the isotropic variance, and no part of B
    degrees_of_freedom = 1 + (eigenvalues / penalised).sum(1)
    degrees_of_freedom += other_axes * scatter.isotropic / (scatter.isotropic + penalties)

    samples = class_weights.sum().clamp_min(1)
    total_squares = samples - class_weights.square().sum() / samples
    signal = (axes @ class_sums).square().sum(1)
    explained_squares = (signal * (penalised + penalties[:, None]) / penalised.square()).sum(1)
    residual_squares = total_squares - explained_squares
    free_share = 1 - PARAMETER_COST * degrees_of_freedom / samples
    # Rounded or forged statistics can explain more than there is.
    is_valid = (free_share > 0) & (residual_squares >= 0)
    return torch.where(is_valid, residual_squares / free_share.square(), torch.inf)
