"""Tests for two faults of a generator: it copies training samples, or it has collapsed to a few samples."""

from dataclasses import dataclass
from math import prod, sqrt
from statistics import median_low

import torch
from torch import Tensor

from fedgen.basics.duplicates import fingerprints, is_first
from fedgen.basics.verdict import Verdict
from fedgen.judging.baselines import Neighbours
from fedgen.judging.judge import subsample
from fedgen.machine.device import HOST, on_host

SEARCHED = 1000
"""The largest number of generated, and of held-out, samples whose nearest training samples are searched."""

SEARCHED_VALUES = SEARCHED * 3 * 64 * 64
"""The number of values beyond which fewer samples are generated for that search, though at least a fifth."""

FEWEST = 10
"""The number of generated, and of held-out, samples below which copies are not counted, nor a class judged."""

CLOSE = 1 / 6
"""A sample is a near copy within this fraction of the distance that nine in ten held-out samples do not exceed."""

RARE, NEGLIGIBLE = 0.02, 0.005
"""The largest share of near copies among held-out samples that counts as coincidence, and the tolerance above it."""


def samples_to_search(shape: tuple[int, ...]) -> int:
    """Return the number of samples of this shape to generate for a `CopyCheck`."""
    return max(SEARCHED // 5, min(SEARCHED, SEARCHED_VALUES // prod(shape)))


@dataclass(frozen=True, eq=False)
class CopyCheck:
    """Compares generated `samples` and held-out ones by their distances to the distinct `training` samples.

    A near copy is at most half as far from its nearest training sample as from the second nearest, or within `close`
    of it. The second criterion finds copies of a sample that occurs several times with small changes.
    """

    samples: Tensor
    training: Tensor
    generated: Neighbours
    held_out: Neighbours
    close: float

    @classmethod
    def of(
        cls, samples: Tensor, training: Tensor, held_out: Tensor, device: torch.device = HOST
    ) -> CopyCheck | Verdict:
        """Search the neighbours of samples[t, ...] and held_out[h, ...], or return why that would show nothing.

        The search runs on the `device`.
        """
        samples = subsample(samples[samples.flatten(1).isfinite().all(1)], SEARCHED)
        searched = training.to(device)
        distinct = on_host(is_first(fingerprints(searched)))
        if not distinct.all():
            training = training[distinct]
            searched = training.to(device)
        if len(training) < 2:
            return Verdict("untested", "all training samples are identical")
        if min(len(samples), len(held_out)) < FEWEST:
            return Verdict("untested", f"that needs {FEWEST} finite generated samples and {FEWEST} test samples")
        others = Neighbours.of(subsample(held_out, SEARCHED)[:], searched)
        close = CLOSE * float(others.distances[:, 0].quantile(0.9))
        return cls(samples, training, Neighbours.of(samples, searched), others, close)

    @property
    def verdict(self) -> Verdict:
        """Whether the generator copies no training samples."""
        share, usual = self.generated.copies(self.close), self.held_out.copies(self.close)
        found = (
            f"about {100 * share:.0f} % of the generated samples are near copies of a training sample, against "
            f"{100 * usual:.0f} % of the test samples"
        )
        drawn, held = len(self.generated.index), len(self.held_out.index)
        pooled = (share * drawn + usual * held) / (drawn + held)
        if share - usual > 3 * sqrt(pooled * (1 - pooled) * (1 / drawn + 1 / held)) + NEGLIGIBLE:
            return Verdict("fails", found)
        if share > min(usual, RARE) + NEGLIGIBLE:
            return Verdict("untested", f"{found}, which are too few or have duplicates in the training set")
        if not self.close:
            return Verdict("untested", "nearly all test samples are duplicates of training samples")
        return Verdict("holds", found)


def describe_copying(verdict: Verdict) -> str:
    """Put the verdict of a `CopyCheck` into a clause."""
    if verdict.untested:
        return f"whether the generator copies training samples could not be tested: {verdict.reason}"
    finding = "the generator copies training samples" if verdict.fails else "no copying was found"
    return f"{finding}: {verdict.reason}"


PER_CLASS, CANDIDATES = 32, 256
"""The samples of a class whose spread is measured, and the real ones among which distinct ones are searched."""

COLLAPSED = 0.2
"""The fraction of the real samples' spread within a class below which a generator has collapsed."""


def spread_metrics(fake_x: Tensor, fake_y: Tensor, real_x: Tensor, real_y: Tensor) -> dict[str, float]:
    """Return the `class_spreads` of the median class as "spread", and of the worst one; none that is undefined."""
    spreads = class_spreads(fake_x, fake_y, real_x, real_y)
    metrics = {"spread": median_low(each.ratio for each in spreads)} if spreads else {}
    reliable = [each.ratio for each in spreads if each.is_reliable]
    has_classes = len(real_y.unique()) > 1
    return metrics | {"worst_class_spread": min(reliable)} if reliable and has_classes else metrics


@dataclass(frozen=True)
class ClassSpread:
    """The spread of a class's generated samples as a fraction of that of its real ones, measured on `count` of each."""

    label: int
    ratio: float
    count: int

    @property
    def is_reliable(self) -> bool:
        """Whether it says something by itself. A few samples may be close to each other by chance."""
        return self.count >= FEWEST


def class_spreads(fake_x: Tensor, fake_y: Tensor, real_x: Tensor, real_y: Tensor) -> list[ClassSpread]:
    """Measure the spread of each class that has two finite generated and two distinct real samples.

    It is the ratio of the standard deviations, but at most twice that of the distances to the nearest other sample,
    which falls if a few different samples repeat.
    """
    spreads = []
    for label in real_y.unique().tolist():
        real = real_x[subsample((real_y == label).nonzero()[:, 0], CANDIDATES)].cpu().flatten(1)
        fake = fake_x[(fake_y == label).nonzero()[:PER_CLASS, 0]].cpu().flatten(1)
        real, fake = real[is_first(fingerprints(real))], fake[fake.isfinite().all(1)]
        if (count := min(len(real), len(fake))) > 1:
            deviation, distance = _spreads(fake[:count]) / _spreads(subsample(real, count))
            spreads.append(ClassSpread(label, float(torch.minimum(deviation, 2 * distance)), count))
    return spreads


def _spreads(x: Tensor) -> Tensor:
    """Return float64[2]: the mean standard deviation of x[s, d], and the median distance to the nearest other row."""
    x = x.double()
    distances = torch.cdist(x, x, compute_mode="donot_use_mm_for_euclid_dist").fill_diagonal_(torch.inf)
    return torch.stack([x.std(0).mean(), distances.min(1).values.median()]).clamp_min(1e-30)
