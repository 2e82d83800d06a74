"""Separates the effects of classes from those of clients in uploaded class means (fedgen's own form).

If each client holds one domain and only some classes, a pooled class mean carries the style of the few domains that
have this class, and a head learns the domain as a cue for the class. This module fits the random-effects model

    mean[k, c] = centre + class_effect[c] + client_effect[k] + interaction[k, c] + sampling noise

to the means of K clients and C classes. The three effects have unknown variances, which are estimated too. If the
clients do not differ, the variance of their effects vanishes, and the pool hardly changes.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.geometry.statistics import Scatter, Statistics

ITERATIONS = 30
INITIAL_VARIANCE = 0.1
SMALLEST_VARIANCE = 1e-6

MAX_CLASSES = 2_000
MAX_MEAN_VALUES = 1 << 27
"""The limits on C and on K * C * d within which a fit takes under a minute on one core."""


@dataclass(frozen=True)
class Variances:
    """The variances of the three effects, relative to that of a sample around its client's class mean."""

    of_classes: float
    of_clients: float
    of_interactions: float


@dataclass(frozen=True)
class Effects:
    """The solution of the model for given variances.

    Attributes:
        class_means: [C, d], the centre plus the class effects, which are the class means of the average client.
        client_effects: [K, d].
        interaction_shares: [K, C], the fraction of each mean's residual that is interaction rather than noise.
        variances: The estimate of the variances that follows from this solution.
    """

    class_means: Tensor
    client_effects: Tensor
    interaction_shares: Tensor
    variances: Variances


def remove_client_effects(pool: Statistics, counts: Tensor, means: Tensor) -> Statistics:
    """Give each class the mean of the average client, and add the covariance between clients to its scatter.

    The added covariance makes a head ignore the directions in which clients differ.

    Args:
        pool: The pooled statistics of K clients.
        counts: float64[K, C], the sample counts of these clients.
        means: float64[K, C, d], their class means. Those without samples are ignored.

    Returns:
        The corrected statistics. The pool is unchanged if no two clients share a class, because classes and domains
        cannot then be told apart, and if its samples have no spread from which to estimate the sampling noise.
    """
    has_samples = counts > 0
    if has_samples.sum(0).max() < 2:
        return pool
    sample_variance = _estimate_sample_variance(pool, counts, means)
    if not sample_variance > 0:
        return pool

    is_contributor = has_samples.any(1)
    is_pooled = has_samples.any(0)
    counts = counts[is_contributor][:, is_pooled]
    origin = pool.means[is_pooled].mean(0)  # a far origin would cost digits in the sums of squares
    centred_means = means[is_contributor][:, is_pooled].sub_(origin).masked_fill_(counts[..., None] <= 0, 0.0)
    effects = fit_effects(counts, centred_means, sample_variance)
    if not effects.class_means.isfinite().all():  # forged means can overflow
        return pool

    class_means = pool.means.clone()
    class_means[is_pooled] = origin + effects.class_means
    covariance = _covariance_between_clients(effects, counts, centred_means)
    sizes = pool.counts.sum()[None] if pool.shared else pool.counts
    pairs = zip(pool.scatters, sizes.tolist(), strict=True)
    return Statistics(pool.counts, class_means, tuple(scatter + covariance.scaled(size) for scatter, size in pairs))


def _estimate_sample_variance(pool: Statistics, counts: Tensor, means: Tensor) -> float:
    """Return the mean squared distance of a sample from its own client's class mean, or 0 if that is unknown."""
    has_samples = counts > 0
    degrees_of_freedom = float(counts.sum() - has_samples.sum())
    if degrees_of_freedom <= 0:
        return 0.0
    squared_distances = torch.stack([(client_means - pool.means).square().sum(1) for client_means in means])
    between_clients = float((counts * squared_distances)[has_samples].sum())
    within_classes = sum(scatter.trace for scatter in pool.scatters)
    return (within_classes - between_clients) / degrees_of_freedom


def fit_effects(counts: Tensor, means: Tensor, sample_variance: float) -> Effects:
    """Fit the model by restricted maximum likelihood, with the d features as replicates.

    counts[K, C] must have samples in each row and column, and means[K, C, d] must be zero where it has none.

    Source: C. R. Henderson, Best linear unbiased estimation and prediction under a selection model, Biometrics 31
    (1975), for the mixed model equations.
    """
    squared_norms = torch.linalg.vector_norm(means, dim=2).square()
    variances = Variances(of_classes=INITIAL_VARIANCE, of_clients=INITIAL_VARIANCE, of_interactions=INITIAL_VARIANCE)
    for _ in range(ITERATIONS):
        effects = _solve_equations(counts, means, squared_norms, sample_variance, variances)
        variances = effects.variances
    return effects


def _solve_equations(
    counts: Tensor, means: Tensor, squared_norms: Tensor, sample_variance: float, variances: Variances
) -> Effects:
    """Solve the mixed model equations once, in a time that is linear in the number of clients.

    The equations of the clients are diagonal, so a Schur complement eliminates them. The 1 + C unknowns that remain are
    called shared: the centre, followed by the class effects.
    """
    weights = counts / (1 + variances.of_interactions * counts)  # the precision of each mean
    client_weights = weights.sum(1)
    class_weights = weights.sum(0)
    client_precisions = client_weights + 1 / variances.of_clients
    coupling = torch.cat([client_weights[:, None], weights], dim=1)
    elimination = coupling / client_precisions[:, None]

    shared_precision = torch.cat([weights.sum()[None], class_weights + 1 / variances.of_classes]).diag()
    shared_precision[0, 1:] = class_weights
    shared_precision[1:, 0] = class_weights
    shared_covariance = torch.linalg.inv_ex(shared_precision - coupling.mT @ elimination).inverse

    means_by_class = means.transpose(0, 1)
    client_sums = (weights[:, None] @ means)[:, 0]
    class_sums = (weights.mT.contiguous()[:, None] @ means_by_class)[:, 0]
    shared_sums = torch.cat([class_sums.sum(0, keepdim=True), class_sums])
    shared_effects = shared_covariance @ (shared_sums - elimination.mT @ client_sums)
    client_effects = client_sums / client_precisions[:, None] - elimination @ shared_effects
    class_effects = shared_effects[1:]
    class_means = shared_effects[0] + class_effects

    # The uncertainty of the solution gives each effect's degrees of freedom.
    cross_covariance = -elimination @ shared_covariance
    client_errors = 1 / client_precisions - (cross_covariance * elimination).sum(1)
    class_errors = shared_covariance.diagonal()[1:]
    class_mean_errors = shared_covariance[0, 0] + 2 * shared_covariance[0, 1:] + class_errors
    cross_errors = cross_covariance[:, :1] + cross_covariance[:, 1:]
    fitted_errors = class_mean_errors + client_errors[:, None] + 2 * cross_errors
    interaction_shares = variances.of_interactions * weights

    # |mean - class mean - client effect|^2 is expanded, so that no further tensor [K, C, d] is needed.
    squared_residuals = squared_norms + class_means.square().sum(1) + client_effects.square().sum(1, keepdim=True)
    squared_residuals += 2 * client_effects @ class_means.mT
    squared_residuals -= 2 * (client_effects[:, None] @ means.mT)[:, 0]
    squared_residuals -= 2 * (class_means[:, None] @ means_by_class.mT)[:, 0].mT

    def estimate_variance(squares: Tensor, degrees_of_freedom: Tensor) -> float:
        variance = squares.sum() / sample_variance / degrees_of_freedom.sum().clamp_min(1e-12)
        return float(variance.clamp_min(SMALLEST_VARIANCE))

    new_variances = Variances(
        of_classes=estimate_variance(class_effects.square(), 1 - class_errors / variances.of_classes),
        of_clients=estimate_variance(client_effects.square(), 1 - client_errors / variances.of_clients),
        of_interactions=estimate_variance(
            interaction_shares.square() * squared_residuals, interaction_shares * (1 - weights * fitted_errors)
        ),
    )
    return Effects(
        class_means=class_means,
        client_effects=client_effects,
        interaction_shares=interaction_shares,
        variances=new_variances,
    )


def _covariance_between_clients(effects: Effects, counts: Tensor, means: Tensor) -> Scatter:
    """Return the covariance of client effect plus interaction, over all pairs of a client and a class."""
    clients, labels = (counts > 0).nonzero().unbind(1)
    client_effects = effects.client_effects[clients]
    residuals = means[clients, labels].sub_(effects.class_means[labels]).sub_(client_effects)
    deviations = residuals.mul_(effects.interaction_shares[clients, labels, None]).add_(client_effects)
    # A class that a client lacks has no interaction, so one weighted row stands for all of them.
    missing_classes = (counts <= 0).sum(1, keepdim=True).double()
    scatter = Scatter(deviations).folded() + Scatter(missing_classes.sqrt() * effects.client_effects)
    return scatter.scaled(1 / counts.numel())
