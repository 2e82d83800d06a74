"""Membership inference on FedSyn's CIFAR-10 generator, by an attacker who runs the same program on other images."""

from collections.abc import Sequence
from functools import cache, partial
from math import nan

import torch
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_predict
from torch import Tensor
from torch.nn.functional import normalize

from benchmarks.cifar.gans import EXACT, Changes, generator
from benchmarks.cifar.sample_scores import Figures, images_of, kept_figures
from benchmarks.cifar.setting import TUNING_SEED, subset
from benchmarks.helpers.harness import spread, table
from fedgen import Result, sample
from fedgen.geometry.frequencies import CosineBasis
from fedgen.judging.baselines import Gaussians
from fedgen.judging.roc import estimate_auc, true_positive_rate
from fedgen.server.samples.trained import generators_of_run

UNTRAINED: Changes = {"federation.rounds": 0}
EXACT_UNTRAINED: Changes = {**EXACT, **UNTRAINED}
COSINES = CosineBasis((3, 32, 32))

RIDGES = (1e-4, 1e-3, 1e-2)
"""The variances that the attack on samples adds to its Gaussians. The best one counts."""


def membership(seeds: list[int], tiny: bool) -> str:
    """Attacks on examples/fedsyn-cifar.toml with 10,000 images, which tell 2,000 of them from 2,000 test images."""
    cases = [
        ("samples", "blurred", attack_samples, {}),
        ("samples", "exact, before training", attack_samples, EXACT_UNTRAINED),
        ("class statistics", "blurred", attack_statistics, {}),
        ("class statistics", "exact", attack_statistics, EXACT_UNTRAINED),
        ("class statistics, by the audit", "blurred", audit, {}),
        ("class statistics, by the audit", "exact", audit, EXACT_UNTRAINED),
    ]
    rows = []
    for target, form, attack, changes in cases:
        figures = [
            kept_figures(tiny, (attack.__name__, changes, seed), partial(attack, changes, seed, tiny)) for seed in seeds
        ]
        aucs, found = ([each[name] for each in figures] for name in ("AUC", "found"))
        rows.append((target, form, spread(aucs, 3), f"{max(aucs):.3f}", spread(found)))
    return table(("attack on", "statistics", "AUC", "highest", "found at 1 % false positives, %"), rows)


def audit(changes: Changes, seed: int, tiny: bool) -> Figures:
    """Run fedgen's own audit, whose only other images are the test images."""
    result = generators_of_run(generator(changes, seed, tiny).folder).membership
    assert result is not None
    auc, found = (nan if each is None else each for each in (result.auc, result.true_positive_rate))
    return {"AUC": auc, "found": 100 * found}


def attack_samples(changes: Changes, seed: int, tiny: bool) -> Figures:
    """Fit a Gaussian per class to 20,000 samples of both generators, and take the ratio of the likelihoods."""
    runs = generator(changes, seed, tiny), _shadow(changes, 1, TUNING_SEED, tiny)
    drawn = [sample(run, 60 if tiny else 20_000, "balanced", seed) for run in runs]
    scores = []
    for label, x in enumerate(_candidates(seed, tiny)):
        densities = []
        for samples in drawn:
            rows = torch.from_numpy(samples.x[samples.y == label]).flatten(1)
            densities.append(_log_densities(x, rows.mean(0), (rows - rows.mean(0)) / len(rows) ** 0.5, RIDGES))
        scores.append(_standardise(densities[0] - densities[1]).view(2, -1, len(RIDGES)))
    return max(map(_figures, torch.cat(scores, 1).unbind(2)), key=lambda figures: figures["AUC"])


def attack_statistics(changes: Changes, seed: int, tiny: bool) -> Figures:
    """Compare the means and axes with those of two other sets of 10,000 images, each blurred four times.

    A cross-validated logistic regression combines twenty statistics, so this attacker also knows some members.
    """
    released = _gaussians(generator(changes, seed, tiny))
    seeds = range(TUNING_SEED, TUNING_SEED + (1 if tiny or changes else 4))
    shadows = [_gaussians(_shadow({**changes, **UNTRAINED}, part, each, tiny)) for part in (1, 2) for each in seeds]
    other_x, other_y = map(torch.cat, zip(*(images_of(_images(part, tiny), "train") for part in (1, 2)), strict=True))
    by_class = []
    for label, x in enumerate(_candidates(seed, tiny)):
        reference = COSINES.coefficients(other_x[other_y == label].flatten(1))
        features = _features(COSINES.coefficients(x), reference, label, released, shadows)
        by_class.append(features.view(2, len(x) // 2, -1))
    features = torch.cat(by_class, 1).flatten(0, 1)
    is_member = torch.arange(len(features)) < len(features) // 2
    scores = cross_val_predict(
        LogisticRegression(C=0.1), features.numpy(), is_member.numpy(), cv=4, method="decision_function"
    )
    return _figures(torch.from_numpy(scores).view(2, -1))


def _features(x: Tensor, reference: Tensor, label: int, released: Gaussians, shadows: Sequence[Gaussians]) -> Tensor:
    """Return [s, 20]: how much better the released Gaussian suits x[s, d] than the shadows, all in the cosine basis."""
    variances = reference.var(0)
    typical = float(variances.mean())
    divisors = [variances + ridge * typical for ridge in (0.003, 0.1, 1, 10)]
    divisors += [variances + size * ((variances + 0.01 * typical) * typical).sqrt() for size in (1, 10)]
    means, axes = zip(*((each.means[label], each.axes[label]) for each in (released, *shadows)), strict=True)
    features = []
    for divisor in divisors:
        directions = normalize((x - reference.mean(0)) / divisor)
        spreads = torch.stack([(directions @ each.mT).square().sum(1) + 1e-12 for each in axes])
        own, usual = spreads[0], spreads[1:].mean(0)
        features += [directions @ (means[0] - torch.stack(means[1:]).mean(0)), own - usual, (own / usual).log()]
    ridges = (0.03 * typical, typical)
    densities = torch.stack([_log_densities(x, *each, ridges) for each in zip(means, axes, strict=True)])
    return _standardise(torch.cat([torch.stack(features, 1), densities[0] - densities[1:].mean(0)], 1))


def _log_densities(x: Tensor, mean: Tensor, rows: Tensor, ridges: Sequence[float]) -> Tensor:
    """Return [s, ridges]: 2 log p(x[s, d]) up to a constant, under the covariance rows^T rows + ridge I."""
    values, vectors = torch.linalg.eigh(rows @ rows.mT)
    along = ((x - mean) @ rows.mT @ vectors).square()
    norms = (x - mean).square().sum(1)
    return torch.stack([(along @ (1 / (values.clamp_min(0) + ridge)) - norms) / ridge for ridge in ridges], 1)


def _images(part: int, tiny: bool) -> dict[str, str]:
    """Return the attacked generator's images for part 0, and as many others for each later part."""
    return subset(tiny, 1000, 200, part * (5 if tiny else 1000))


def _shadow(changes: Changes, part: int, seed: int, tiny: bool) -> Result:
    return generator({**changes, "data.dataset": _images(part, tiny)}, seed, tiny)


@cache
def _candidates(seed: int, tiny: bool) -> list[Tensor]:
    """Return [2 n, d] for each class: n random training images, and then its n test images."""
    (x, y), (test_x, test_y) = (images_of(_images(0, tiny), split) for split in ("train", "test"))
    order = torch.randperm(len(y), generator=torch.Generator().manual_seed(seed))
    groups = [(x[order[y[order] == label]], test_x[test_y == label]) for label in y.unique()]
    return [torch.cat([members[: len(others)], others]).flatten(1) for members, others in groups]


def _gaussians(run: Result) -> Gaussians:
    """Return the class statistics that an export of the run has, in the cosine basis."""
    constants = generators_of_run(run.folder).generators.constants  # type: ignore[union-attr]
    return Gaussians(*(COSINES.coefficients(constants[f"generator.{name}"]) for name in ("means", "axes")))


def _standardise(scores: Tensor) -> Tensor:
    return (scores - scores.mean(0)) / (scores.std(0) + 1e-12)


def _figures(scores: Tensor) -> Figures:
    """Measure how well scores[2, n] tell the members in row 0 from the others."""
    members, others = scores.double().numpy()
    caught = true_positive_rate(members, others)
    return {"AUC": estimate_auc(members, others).value, "found": nan if caught is None else 100 * caught.share}
