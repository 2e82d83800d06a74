"""Membership inference on class Gaussians by an attacker who has other samples of the same distribution.

The attacker fits reference Gaussians to these, and blurs them as the released ones were. A member has pulled the
released mean towards itself, and has added variance along its own direction, compared with the reference.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import normalize

from fedgen.geometry.blur import Spectrum
from fedgen.geometry.frequencies import CosineBasis
from fedgen.judging.baselines import Gaussians, fit_gaussians, leading_axes, sampled_statistics

NOISE_DRAWS = 3
"""The number of blurred references, whose average has less of the attacker's own noise."""

RIDGE = 4.0
"""The attacker whitens only the directions that have more than this multiple of a typical variance."""


@dataclass(frozen=True, eq=False)
class ReferenceAttack:
    """Compares released Gaussians with `references`, in the coordinates of `spectrum`.

    axes[r, d] are the first principal axes of all references, and variances[r] those along them.
    """

    references: Sequence[Gaussians]
    spectrum: Spectrum
    axes: Tensor
    variances: Tensor

    @classmethod
    def of(cls, x: Tensor, y: Tensor, counts: Tensor, rank: int, blur: float) -> ReferenceAttack:
        """Fit the references to non-members x[s, ...] and y[s], as if the classes had the released counts[C]."""
        references = [fit_gaussians(x, y, counts, rank, blur) for _ in range(NOISE_DRAWS if blur else 1)]
        statistics = sampled_statistics(x, y, counts)
        spectrum = Spectrum.of(statistics.scatters, float(counts.sum()), CosineBasis(x.shape[1:]))
        deviations, axes = leading_axes(spectrum.coordinates(references[0].axes.flatten(0, 1)), rank)
        return cls(references, spectrum, axes, deviations.square() * rank)

    def scores(self, released: Gaussians, label: int, x: Tensor) -> Tensor:
        """Score candidates x[s, d] of a class. A higher score suggests membership."""
        centred = self.spectrum.coordinates(x - x.mean(0))
        own_mean = self.spectrum.coordinates(released.means[label, None])[0]
        means = self.spectrum.coordinates(torch.stack([each.means[label] for each in self.references]))
        own_axes, *axes = (self.spectrum.coordinates(each.axes[label]) for each in (released, *self.references))

        # Two approximations of the inverse covariance: by frequency, and by the common axes.
        variances = self.spectrum.variances.float()
        by_frequency = centred / (variances + RIDGE * variances.mean())
        ridge = RIDGE * self.variances.median() + variances.min()
        by_axis = centred @ self.axes.mT / (self.variances + ridge) @ self.axes

        score = _standardise(normalize(by_frequency) @ (own_mean - means.mean(0))) / 2
        for directions in (normalize(by_frequency), normalize(by_axis)):
            own, *usual = ((directions @ each.mT).square().sum(1) + 1e-30 for each in (own_axes, *axes))
            score += _standardise((own / torch.stack(usual).mean(0)).log())
        return _standardise(score)


def _standardise(scores: Tensor) -> Tensor:
    return (scores - scores.mean()) / scores.std().clamp_min(1e-30)
