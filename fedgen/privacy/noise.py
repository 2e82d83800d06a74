"""The sources of privacy noise, and the mechanisms behind `privacy.epsilon` and GGEUR's epsilon."""

from dataclasses import dataclass
from functools import cached_property
from math import sqrt
from typing import TYPE_CHECKING, ClassVar

import torch
from torch import Tensor

from fedgen.contracts import PrivacyCost, RunInfo
from fedgen.machine.exact_noise import add_noise
from fedgen.machine.random_generator import Words64, system_words
from fedgen.privacy.accountant import multiplier_for
from fedgen.privacy.release import MechanismContext, PrivacyMechanism, clip_if_aggregated, clip_rows

if TYPE_CHECKING:
    from fedgen.geometry.uploads import SumsUpload


def normal_of(run_info: RunInfo, purpose: str, round: int, clients: Tensor, size: int) -> Tensor | None:
    """Return standard normal noise [n, size] from the seeded streams, or None if the system's entropy is used."""
    return run_info.streams.normal(purpose, round, clients, size) if run_info.repeatable_noise else None


def words_of(run_info: RunInfo, purpose: str, round: int, clients: Tensor, size: int) -> Words64:
    """Return random uint64[n, size] from the system's entropy, or from the streams if the noise is repeatable."""
    if run_info.repeatable_noise:
        return run_info.streams.words(purpose, round, clients, 2 * size).view("uint64")
    return system_words(len(clients) * size).reshape(-1, size)


SHARES = {"count": 0.2, "sum": 0.7, "second": 0.7}
"""The split of the privacy budget. The squares add up to about 1; counts need little."""


@dataclass(frozen=True)
class NoisySums:
    """One release of `SumsUpload` with sample-level (epsilon, delta)-differential privacy.

    A sample x with L2 norm at most `clip` adds 1 to a count, x to a sum, and the triangle of x x^T, with norm at most
    clip^2, to a second moment. Block b, with sensitivity s_b, gets noise with the standard deviation multiplier * s_b /
    share_b, so that all blocks together are one Gaussian mechanism with that multiplier.

    Each of the `participants` adds an equal share of the variance, so epsilon holds against anyone who sees only the
    sum; `spent` accounts for missing shares. With `full_noise_each`, each client adds the full noise.
    """

    sums: SumsUpload
    epsilon: float
    delta: float
    clip: float
    participants: int
    full_noise_each: bool = False
    finest: float = 0.0

    @cached_property
    def multiplier(self) -> float:
        return multiplier_for(self.epsilon, self.delta)

    def spent(self, received: int) -> tuple[PrivacyCost, ...]:
        """Return the sample-level cost of a sum over `received` clients."""
        left = self.multiplier if self.full_noise_each else self.multiplier * sqrt(received / self.participants)
        return (PrivacyCost("statistics of embeddings", left),) if received else ()

    @cached_property
    def deviations(self) -> Tensor:
        """The standard deviation of the noise in each column of the sum, float64[size]."""
        total = sqrt(sum(share**2 for share in SHARES.values()))
        sensitivity = {"count": 1.0, "sum": self.clip, "second": self.clip**2}
        layout = self.sums.layout
        parts = {
            name: torch.full(shape, self.multiplier * sensitivity[name] * total / SHARES[name], dtype=torch.float64)
            for name, shape in layout.shapes.items()
        }
        return layout.flatten(parts)

    @property
    def spectral_norm(self) -> float:
        """The approximate spectral norm of the noise in a second moment: 2 deviation sqrt(d)."""
        copies = self.participants if self.full_noise_each else 1
        return 2 * float(self.deviations[-1]) * sqrt(copies * self.sums.features)

    def clip_samples(self, x: Tensor) -> Tensor:
        """Clip each sample of x[s, d] to L2 norm `clip`."""
        return clip_rows(x, self.clip)

    def with_noise(self, rows: Tensor, normal: Tensor | None = None) -> Tensor:
        """Add each client's noise share to rows[n, size] on a common grid, from `normal` if it is to be repeatable."""
        parts = self.deviations / (1 if self.full_noise_each else sqrt(self.participants))
        sent = torch.empty_like(rows, dtype=torch.float64)
        for deviation in parts.unique().tolist():
            own = parts == deviation
            sent[..., own] = add_noise(
                rows[..., own], deviation, None if normal is None else normal[..., own], self.finest
            )
        return sent


@dataclass(frozen=True, kw_only=True)
class PerParticipant(PrivacyMechanism):
    """DP-FedAvg: client-level differential privacy, with clients Poisson-sampled at `rate`.

    aggregate = (sum_i g_i min(1, clip / |g_i|) + multiplier clip z) / divisor, where z is standard normal
    All weights are equal, so the sum has the sensitivity `clip`. The fixed divisor is the expected cohort size.

    Source: H. B. McMahan et al., Learning differentially private recurrent language models, ICLR 2018, algorithm 1.
    """

    run_info: RunInfo
    clip: float
    multiplier: float
    rate: float
    divisor: float
    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    linear: ClassVar[bool] = True

    @property
    def fixed_divisor(self) -> float:
        return self.divisor

    def sent(self, updates: Tensor, context: MechanismContext) -> Tensor:
        return clip_if_aggregated(updates, self.clip, context)

    def combined(self, aggregate: Tensor, context: MechanismContext) -> Tensor:
        if context.round < 0:
            return aggregate
        server = torch.tensor([self.run_info.clients])
        normal = normal_of(self.run_info, f"participants.{context.aggregates}", context.round, server, len(aggregate))
        total = aggregate.double() * (1.0 if context.summed else float(context.weights.sum()))
        sent = add_noise(total, self.multiplier * self.clip, None if normal is None else normal[0])
        return (sent / self.divisor).to(aggregate)

    def spent(self, context: MechanismContext) -> tuple[PrivacyCost, ...]:
        """All aggregates of a round use the same sample of clients, so they count as one release."""
        if context.round < 0 or not context.aggregates:
            return ()
        together = self.multiplier / context.aggregates**0.5
        return (PrivacyCost("sum of the updates", together, "participant", self.rate),)


@dataclass(frozen=True, kw_only=True)
class PerSample(PrivacyMechanism):
    """Accounts for DP-SGD with the batch sampling `rate`. The noise is added in fedgen/privacy/dp_sgd.py."""

    multiplier: float
    rate: float

    def spent(self, context: MechanismContext) -> tuple[PrivacyCost, ...]:
        if not context.steps:
            return ()
        return (
            PrivacyCost("steps of the participants' training", self.multiplier, "sample", self.rate, context.steps),
        )
