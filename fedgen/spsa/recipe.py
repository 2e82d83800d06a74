"""The settings that all SPSA clients share, and the directions that each measures."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import sqrt
from statistics import NormalDist
from typing import Literal

import numpy as np
import torch

from fedgen.parameters import Array
from fedgen.spsa.byte_codes import Code, SignCode
from fedgen.spsa.default_rate import MeasuredRate, RateRevision
from fedgen.streams import Streams

Distribution = Literal["signs", "normal"]

NORMAL_RESOLUTION = 2.0**-12


def _compute_normal_values() -> Array:
    """Return 256 standardised normal quantiles, on a coarse grid so that all machines agree."""
    quantiles = np.array([NormalDist().inv_cdf((byte + 0.5) / 256) for byte in range(256)])
    return np.rint(quantiles / quantiles.std() / NORMAL_RESOLUTION) * NORMAL_RESOLUTION  # type: ignore[no-any-return]


NORMAL_VALUES = _compute_normal_values()
"""The value of a normal direction for each random byte."""


@dataclass(frozen=True, eq=False)
class Recipe:
    """The settings of SPSA that all clients share. A direction is named by an integer id, from which it is generated.

    Attributes:
        seed: The seed of all directions.
        counts: float64[N], the clients' weights. With `shared`, it has one entry, for the aggregate.
        code: How a derivative is quantised.
        lr, eps: The learning rate and the size of the perturbation, as functions of the step.
        typical: The expected magnitude of the first derivatives, from which the code's scale starts.
        distribution: That of a direction's entries.
        samples: s, the number of directions per client and step.
        one_sided: Whether a derivative is the forward difference from w, instead of the central difference.
        weight_decay: As for SGD.
        group: The number of consecutive clients that measure the same directions.
        clip: The largest derivative that counts in full, in multiples of the step's median magnitude.
        audit_every: The steps between audits, in which all clients measure the same directions; 0 for none.
        bounded: Whether the weights are clamped to their initial grid, instead of letting the grid grow.
        pool: The size of a fixed set of directions for all steps, as in FedKSeed; 0 for new ones in every step.
        commutative: Whether the result of a step is independent of the order in which its messages are applied.
        limit: For commutative steps, the magnitude that the weights must stay below.
        shared: Whether all clients measure the same directions, so that a rule can aggregate their derivatives.
        schedule: The factor of the learning rate by step, which `lr` includes.
        rate: The measured rate, if its limit on the size of a step applies.
    """

    seed: int
    counts: Array
    code: Code
    lr: Callable[[int], float]
    eps: Callable[[int], float]
    typical: float = 1.0
    distribution: Distribution = "signs"
    samples: int = 1
    weight_decay: float = 0.0
    group: int = 1
    clip: float | None = None
    audit_every: int = 0
    bounded: bool = False
    pool: int = 0
    commutative: bool = False
    limit: float = 0.0
    shared: bool = False
    schedule: Callable[[int], float] = lambda step: 1.0
    rate: MeasuredRate | None = None
    one_sided: bool = False

    def with_rate(self, rate: MeasuredRate) -> Recipe:
        """Return the recipe with a measured learning rate."""
        lr = self.find_base_lr(rate)
        return replace(self, lr=lambda step: lr * self.schedule(step), rate=rate if rate.radius else None)

    def with_revision(self, revision: RateRevision) -> Recipe:
        """Return the recipe with a revised rate. Gossip peers still apply earlier steps at the earlier rate."""
        revised = self.with_rate(revision.rate)
        return replace(revised, lr=lambda step: revised.lr(step) if step >= revision.step else self.lr(step))

    def find_base_lr(self, rate: MeasuredRate) -> float:
        """Return the rate at which receivers apply the numbers, before the schedule and any limit on the step."""
        scales_signs = isinstance(self.code, SignCode) and rate.is_corrected
        if not ((self.commutative or scales_signs) and rate.radius):
            return rate.lr
        # Senders scale their derivatives (`commutative_step.normalise`), so any rate gives the same steps. With this
        # one, what they send is about as large as the code expects, as derivatives are of the order of loss / radius.
        # A sign stands for `typical` whatever the derivative's size, so it needs the same rate.
        return min(rate.lr * rate.loss / rate.radius, rate.max_step * sqrt(rate.directions)) / self.typical

    def find_stream_step(self, step: int) -> int:
        """Return the step whose stream supplies this step's directions; a pool is drawn only once."""
        return 0 if self.pool else step

    def is_audited(self, step: int) -> bool:
        return self.audit_every > 0 and step % self.audit_every == 0

    def choose_directions(self, step: int, clients: Sequence[int] | Array) -> Array:
        """Return int64[n, s], the ids of the directions that clients[n] measure."""
        group_size = len(self.counts) if self.is_audited(step) else self.group
        groups = np.asarray(clients, np.int64) // group_size
        if self.shared:
            groups = np.zeros_like(groups)
        if not self.pool:  # each group has s consecutive ids
            return groups[:, None] * self.samples + np.arange(self.samples)
        random_words = Streams(self.seed).words("spsa.pool", step, torch.from_numpy(groups), self.samples)
        return random_words.astype(np.int64) % self.pool

    def combine(self, derivatives: Array, directions: Array, weights: Array) -> dict[int, float]:
        """Return {direction: weighted derivative} from derivatives[n, s] along directions[n, s], and weights[n].

        If several clients have measured one direction, their median counts, with the sum of their weights.
        """
        if self.clip is not None:
            threshold = self.clip * float(np.median(np.abs(derivatives)))
            derivatives = np.clip(derivatives, -threshold, threshold)
        is_counted = weights > 0
        if not is_counted.any():
            return {}
        weights = np.broadcast_to(weights[:, None], derivatives.shape)[is_counted].reshape(-1)
        shares = weights / weights.sum()
        derivatives = derivatives[is_counted].reshape(-1)
        directions = directions[is_counted].reshape(-1)
        distinct_directions = np.unique(directions).tolist()
        if len(distinct_directions) == len(directions):  # every direction was measured once
            weighted_derivatives = (derivatives * shares)[np.argsort(directions)]
            return dict(zip(distinct_directions, weighted_derivatives.tolist(), strict=True))
        combined = {}
        for direction in distinct_directions:
            is_along = directions == direction
            combined[direction] = float(np.median(derivatives[is_along]) * shares[is_along].sum())
        return combined
