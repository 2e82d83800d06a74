"""Membership inference from the likelihood of a row under a generator, and from the counts behind it."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from math import sqrt

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import embedding_bag

from fedgen.judging.classifiers import nearest
from fedgen.judging.roc import Scores
from fedgen.parameters import Array
from fedgen.plugins.tables.synthetic.bins import Bins, Pairs
from fedgen.plugins.tables.synthetic.fit import Mixture
from fedgen.plugins.tables.synthetic.grid import ColumnGrid, Whole


@dataclass(frozen=True, eq=False)
class Coded:
    """Discretised rows: bins[n, columns] and intervals[n, columns], indexed per column, and the labels groups[n]."""

    bins: Whole
    intervals: Whole
    groups: Whole

    def __len__(self) -> int:
        return len(self.groups)

    @classmethod
    def of(cls, grids: Sequence[ColumnGrid], bins: Sequence[Bins], x: Array, groups: Whole) -> Coded:
        """Discretise unscaled samples x[n, features]."""
        columns = zip(grids, bins, strict=True)
        intervals = [np.searchsorted(own.start, grid.places(x), "right") - 1 for grid, own in columns]
        numbers = [own.number[found] for own, found in zip(bins, intervals, strict=True)]
        return cls(np.stack(numbers, 1), np.stack(intervals, 1), groups)

    def at(self, rows: Whole) -> Coded:
        return Coded(self.bins[rows], self.intervals[rows], self.groups[rows])


MIN_PROBABILITY = 1e-9
"""The floor on the probability of a bin."""

ROWS = 1 << 14
"""The number of rows that are scored at a time."""


@dataclass(frozen=True, eq=False)
class Density:
    """A mixture of product distributions, with the layout of its bins."""

    mixture: Mixture
    pairs: Pairs

    @cached_property
    def _log_parameters(self) -> tuple[Tensor, Tensor]:
        """The log weights [groups, K] and the log probabilities [groups, D, K]."""
        weights = self.mixture.weights.clamp_min(0) + 1e-12
        distributions = self.mixture.distributions[..., : int(self.pairs.offsets[-1])]
        return (weights / weights.sum()).log(), (distributions + MIN_PROBABILITY).log().mT.contiguous()

    def _component_log_probs(self, bins: Tensor, group: int) -> Tensor:
        """Return the joint log probability [n, K] of a group's rows and each component; `bins` index all D."""
        weights, distributions = self._log_parameters
        return embedding_bag(bins, distributions[group], mode="sum") + weights[group]

    def _bin_indices(self, rows: Coded) -> Tensor:
        return torch.from_numpy(rows.bins + self.pairs.offsets[:-1])

    def logs(self, rows: Coded) -> Scores:
        """Return the log probability [n] of each row with its label."""
        logs = np.empty(len(rows))
        for group in np.unique(rows.groups).tolist():
            of_group = np.flatnonzero(rows.groups == group)
            for part in np.array_split(of_group, 1 + len(of_group) // ROWS):
                logs[part] = self._component_log_probs(self._bin_indices(rows.at(part)), group).logsumexp(1).numpy()
        return logs

    def labels(self, rows: Coded) -> NDArray[np.float64]:
        """Return the probability [n, groups] of each label, given all other values of a row."""
        parts = [
            torch.stack(
                [self._component_log_probs(places, group).logsumexp(1) for group in range(self.pairs.groups)], 1
            ).softmax(1)
            for places in self._bin_indices(rows).split(ROWS)
        ]
        return np.asarray(torch.cat(parts).double().numpy())

    def values(self, rows: Coded, column: int) -> NDArray[np.float64]:
        """Return the probability [n, bins] of each bin of a column, given all other values of a row."""
        first, last = self.pairs.offsets[column : column + 2].tolist()
        probabilities = np.empty((len(rows), last - first))
        others = [index for index in range(len(self.pairs.sizes)) if index != column]
        for group in np.unique(rows.groups).tolist():
            of_group = np.flatnonzero(rows.groups == group)
            distributions = self.mixture.distributions[group, :, first:last]
            for part in np.array_split(of_group, 1 + len(of_group) // ROWS):
                posterior = self._component_log_probs(self._bin_indices(rows.at(part))[:, others], group).softmax(1)
                probabilities[part] = (posterior @ distributions).numpy()
        return probabilities

    def expected(self) -> NDArray[np.float64]:
        """Return the generator's expected pairwise counts [groups, D, D], laid out as by `Pairs.matrices`."""
        distributions = self.mixture.distributions[..., : int(self.pairs.offsets[-1])].double()
        counts = (distributions * self.mixture.weights.double()[..., None]).mT @ distributions
        block = np.repeat(np.arange(len(self.pairs.sizes)), self.pairs.sizes)
        return np.asarray(counts.numpy() * (block[:, None] < block))


@dataclass(frozen=True)
class Surprise:
    """The approximate log likelihood ratio of a count with and without a person, against a reference table.

    (counts - expected) / (expected (1 + scale) + deviation^2 + 1)  with expected = scale others
    """

    scale: float

    def of(self, counts: NDArray[np.float64], others: NDArray[np.float64], deviation: float) -> NDArray[np.float64]:
        expected = others * self.scale
        return (counts - expected) / (expected * (1 + self.scale) + deviation**2 + 1)


def of_pairs(surprise: NDArray[np.float64], pairs: Pairs, rows: Coded) -> Scores:
    """Sum surprise[groups, D, D] over all pairs of bins of each row."""
    surprises = np.zeros(len(rows))
    places = rows.bins + pairs.offsets[:-1]
    for i, j in pairs.of_columns:
        surprises += surprise[rows.groups, places[:, i], places[:, j]]
    return surprises


def within_bins(surprise: Sequence[NDArray[np.float64]], bins: Sequence[Bins], rows: Coded) -> Scores:
    """Sum surprise[column][intervals] over each row's intervals, in bins that have several."""
    total = np.zeros(len(rows))
    for column, (own, surprises) in enumerate(zip(bins, surprise, strict=True)):
        several = np.bincount(own.number)[own.number] > 1
        total += np.where(several, surprises, 0.0)[rows.intervals[:, column]]
    return total


TRIALS = 4000


@dataclass(frozen=True)
class NeighbouringDatasets:
    """A property inference test between two populations in which the fractions `low` and `high` have a secret.

    `right` is its accuracy, `shown` the fraction in the release, and `apart` the smallest difference that is detected
    in 95 of 100 cases.
    """

    secret: str
    low: float
    high: float
    right: float
    shown: float
    apart: float


def infer_property(
    secret: str, shares: tuple[float, float], shown: float, rows: int, noise: float, seed: int
) -> NeighbouringDatasets:
    """Simulate tables from both populations, with `noise` in the count of holders, and guess the nearer fraction.

    Source: A. Suri, D. Evans, Formalizing and estimating distribution inference risks, arXiv 2109.06024 (2021).
    """
    low, high = shares
    random = np.random.default_rng(seed)
    truth = random.random(TRIALS) < 0.5
    counted = random.binomial(rows, np.where(truth, high, low)) + noise * random.standard_normal(TRIALS)
    accuracy = float(((counted / rows > (low + high) / 2) == truth).mean())
    middle = (low + high) / 2
    deviation = sqrt(middle * (1 - middle) / rows + (noise / rows) ** 2)
    return NeighbouringDatasets(secret, low, high, accuracy, shown, min(1.0, 2 * 1.645 * deviation))


def noise_of_label(pairs: Pairs, deviation: float) -> float:
    """Return the standard deviation of a label's count, estimated from all noisy pairwise counts."""
    return deviation / sqrt(sum(1 / (pairs.sizes[i] * pairs.sizes[j]) for i, j in pairs.of_columns))


def noise_of_column(pairs: Pairs, column: int, bins: int, deviation: float) -> float:
    """Return the standard deviation of the count in some bins of a column, estimated from its pairwise counts."""
    others = [size for place, size in enumerate(pairs.sizes) if place != column]
    return deviation / sqrt(sum(1 / (pairs.groups * bins * size) for size in others))


def nearness(x: Tensor, drawn: Tensor, others: Tensor) -> Scores:
    """Score how much nearer each of x[n, ...] is to `drawn` than to as many `others`, in the others' standard units."""
    scale = others.flatten(1).double().std(0)
    scale[scale == 0] = 1
    x, drawn, others = (each.flatten(1).double().div(scale).float() for each in (x, drawn, others))
    return np.asarray(_distances(x, others) - _distances(x, drawn))


def _distances(x: Tensor, among: Tensor) -> Scores:
    """Return the log distance [n] to the nearest neighbour, with a floor for equal rows."""
    squares = (x - among[nearest(x, among, 1)[:, 0]]).double().square().mean(1)
    return np.asarray((squares + 1e-6).log().numpy() / 2)
