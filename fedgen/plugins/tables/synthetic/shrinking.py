"""Shrinkage of noisy sums, so that the fit does not take noise for relations."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedgen.plugins.tables.synthetic.bins import Pairs
from fedgen.plugins.tables.synthetic.grid import Numbers

STRENGTHS = np.geomspace(1e-2, 1e7, 19)
"""The candidate prior variances of a relation's simplest shape, relative to the noise."""

FALLS = np.array([0.3, 0.7, 1.2, 2.0])
"""The candidate exponents with which the variance of other shapes decays."""

ROUNDS = 5
"""The number of EM iterations for the prior over strengths and exponents."""

TINY = 1e-12


@dataclass(frozen=True)
class NoisyRelation:
    """Observed values[tables, ...] with independent noise, and plain[...], their relative prior sizes from 0 to 1."""

    values: Numbers
    plain: Numbers
    variance: float

    def spreads(self) -> Numbers:
        """Return the marginal variances [strengths * falls, values of a table], relative to the noise."""
        spreads: Numbers = np.concatenate(STRENGTHS[:, None, None] * self.plain.ravel() ** FALLS[:, None])
        return 1 + spreads

    def logs(self) -> Numbers:
        """Return the log likelihood [strengths * falls] of the values under each prior."""
        spreads = self.spreads()
        squares = (self.values**2).sum(0).ravel() / self.variance
        return np.asarray(-(len(self.values) * np.log(spreads) + squares / spreads).sum(1) / 2)


def posterior_means(relations: Sequence[NoisyRelation]) -> list[Numbers]:
    """Return the empirical Bayes posterior means, under zero-mean normal priors of variance strength * plain^fall.

    Source: J. Kiefer, J. Wolfowitz, Annals of Mathematical Statistics 27 (1956), for the distribution of strengths and
    falls; here on a grid, by a few EM iterations.

    >>> relations = [NoisyRelation(np.array([x]), np.ones(()), 1.0) for x in (50, 1, -0.5)]
    >>> [own.round(1).tolist() for own in posterior_means(relations)]
    [[50.0], [0.2], [-0.1]]
    """
    logs = np.array([relation.logs() for relation in relations])
    likelihoods = np.exp(logs - logs.max(1, keepdims=True))
    prior = np.ones(likelihoods.shape[1])
    for _ in range(ROUNDS):
        posteriors = likelihoods * prior
        posteriors /= posteriors.sum(1, keepdims=True)
        prior = posteriors.sum(0) + 1 / len(prior)
    return [
        relation.values * (1 - posterior @ (1 / relation.spreads())).reshape(relation.plain.shape)
        for relation, posterior in zip(relations, posteriors, strict=True)
    ]


def group_basis(rows: Numbers) -> Numbers:
    """Return an orthogonal basis [groups, groups]: the direction that groups of these sizes share, then contrasts."""
    basis = np.linalg.qr(rows[:, None], "complete")[0]
    return np.asarray(basis * np.sign(basis[0, 0]))


def across_groups(relations: Sequence[NoisyRelation], rows: Numbers) -> list[Numbers]:
    """Shrink values[groups, ...] with separate priors for their shared part and the far smaller differences."""
    basis = group_basis(rows)
    parts = [
        posterior_means(
            [
                NoisyRelation(np.tensordot(part.T, relation.values, 1), relation.plain, relation.variance)
                for relation in relations
            ]
        )
        for part in (basis[:, :1], basis[:, 1:])
    ]
    return [np.tensordot(basis, np.concatenate(both), 1) for both in zip(*parts, strict=True)]


@dataclass(frozen=True)
class Shapes:
    """An orthonormal basis vectors[bins, bins - 1] of the shifts between a column's bins, with prior sizes `plain`.

    `plain` is 1 for a linear trend or the most frequent categories, and less for oscillations and rare categories.
    """

    vectors: Numbers
    plain: Numbers

    @classmethod
    def of(cls, rows: Numbers, ordered: bool) -> Shapes:
        """Build the basis from rows[bins], with a random-walk prior if `ordered`, or else an independent one."""
        shares = rows.clip(0) + 0.01 * max(rows.mean(), 1.0)
        shares /= shares.sum()
        ranks = np.cumsum(shares) - shares / 2
        kernel = -np.abs(ranks[:, None] - ranks) if ordered else np.diag(1 / shares)
        covariance = np.diag(shares) - np.outer(shares, shares)
        # the direction that changes the sum of all bins comes first
        sizes, vectors = np.linalg.eigh(covariance @ kernel @ covariance - 1)
        return cls(vectors[:, 1:], sizes[1:].clip(TINY) / max(sizes[-1], TINY))


@dataclass(frozen=True)
class Margins:
    """The marginals of_bins[column][groups, bins] and rows[groups] of pairwise counts, with relative variances."""

    of_bins: Sequence[Numbers]
    variances: Numbers
    rows: Numbers

    @classmethod
    def of(cls, counts: Numbers, pairs: Pairs) -> Margins:
        """Estimate the marginals from `Pairs.matrices`. Sums over few bins have less noise, and weigh more."""
        sizes = np.array(pairs.sizes)
        variances = 1 / ((1 / sizes).sum() - 1 / sizes)
        means = (counts + counts.transpose(0, 2, 1)) @ np.repeat(1 / sizes, sizes) * np.repeat(variances, sizes)
        columns = np.split(means, pairs.offsets[1:-1], 1)
        rows = np.average([own.sum(1) for own in columns], 0, 1 / (variances * sizes)).clip(1)
        return cls([own + (rows - own.sum(1))[:, None] / own.shape[1] for own in columns], variances, rows)

    def certain(self, shapes: Sequence[Shapes], variance: float) -> list[Numbers]:
        """Return `of_bins` with shrunk differences between groups, given the noise variance of a count."""
        labels = Shapes.of(self.rows, ordered=False).vectors
        unrelated = [np.outer(self.rows / self.rows.sum(), of_column.sum(0)) for of_column in self.of_bins]
        related = posterior_means(
            [
                NoisyRelation(labels.T @ (of_column - alike) @ shape.vectors, shape.plain, variance * part)
                for of_column, alike, shape, part in zip(self.of_bins, unrelated, shapes, self.variances, strict=True)
            ]
        )
        return [a + labels @ b @ shape.vectors.T for a, b, shape in zip(unrelated, related, shapes, strict=True)]


def shrink_counts(counts: Numbers, pairs: Pairs, ordered: Sequence[bool], deviation: float) -> Numbers:
    """Denoise the counts of `Pairs.matrices`, and make their marginals consistent."""
    margins = Margins.of(counts, pairs)
    shapes = [Shapes.of(own.sum(0), order) for own, order in zip(margins.of_bins, ordered, strict=True)]
    of_bins = margins.certain(shapes, deviation**2)
    slices = [slice(*pairs.offsets[column : column + 2]) for column in range(len(shapes))]
    denoised = np.zeros_like(counts)
    relations = []
    for i, j in pairs.of_columns:
        block = np.s_[:, slices[i], slices[j]]
        denoised[block] = of_bins[i][:, :, None] * of_bins[j][:, None] / margins.rows[:, None, None]
        related = shapes[i].vectors.T @ (counts[block] - denoised[block]) @ shapes[j].vectors
        relations.append(NoisyRelation(related, np.outer(shapes[i].plain, shapes[j].plain), deviation**2))
    for (i, j), related in zip(pairs.of_columns, across_groups(relations, margins.rows), strict=True):
        denoised[:, slices[i], slices[j]] += shapes[i].vectors @ related @ shapes[j].vectors.T
    return denoised
