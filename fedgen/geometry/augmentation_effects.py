"""Measures the effect of augmentation on counts, distances and covariances, for the report."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import combinations_with_replacement
from math import ceil

import torch
from torch import Tensor

from fedgen.geometry.sampler import AugmentedSet
from fedgen.geometry.shapes import shape_of
from fedgen.geometry.statistics import Statistics, merge, statistics_of
from fedgen.machine.cores import on_all_cores

AXES = 5
"""The number of principal axes on which two covariances are compared."""

COMPARED_CLASSES = 100
"""The most classes whose covariances are compared, as the cost grows with their square."""

DRAWN_CLIENTS, DRAWN_SAMPLES = 12, 40
"""The number of clients in the plots, and of real and of generated samples per client."""


@dataclass(frozen=True)
class AugmentationEffects:
    """N clients with C classes before and after augmentation.

    Attributes:
        counts: int64[2, N, C].
        label_distance: float64[2, N], the total variation distance from the pooled label distribution.
        embedding_distance: float64[2, N], the distance from the pooled mean, relative to the samples' RMS distance.
        similarity: float64[K, K], 0 .. 1, between K domains or clients, averaged over shared classes; else NaN.
        same, different: The mean similarity between different holders, for equal and for different classes.
        points, labels, generated: Some samples float64[p, 2] on the first two principal axes.
    """

    counts: Tensor
    label_distance: Tensor
    embedding_distance: Tensor
    similarity: Tensor
    same: float
    different: float
    points: Tensor
    labels: Tensor
    generated: Tensor


def changes_of(clients: Iterable[tuple[AugmentedSet, Tensor | None]], classes: int) -> AugmentationEffects:
    """Measure the changes from each client's samples and domains, holding one client at a time."""
    # 1. Summarise each client, before and after augmentation. Its real samples come first.
    counts, means, squares, shown = [], [], [], []
    holders: dict[int, Statistics] = {}
    for number, (client, domain) in enumerate(clients):
        real = client.x[: client.real].double()
        before_and_after = (client.y[: client.real], client.y)
        counts.append(torch.stack([torch.bincount(y, minlength=classes) for y in before_and_after]))
        means.append(torch.stack([real.mean(0), client.x.mean(0).double()]))
        squares.append(real.square().sum())
        if number < DRAWN_CLIENTS:
            shown.append(_some(client))
        # Covariances are compared between domains, or between the first clients if the data have no domains.
        if domain is not None or number < DRAWN_CLIENTS:
            holder = torch.full((client.real,), number) if domain is None else domain
            _gather(holders, holder, real, client.y[: client.real], classes)
    class_counts = torch.stack(counts, 1)  # [2, N, C]
    client_means = torch.stack(means, 1)  # [2, N, d]

    # 2. The reference for both states is the pool of all real samples.
    sizes = class_counts[0].sum(1).double()
    pooled_mean = (sizes @ client_means[0]) / sizes.sum()
    pooled_variance = torch.stack(squares).sum() / sizes.sum() - pooled_mean.square().sum()
    spread = pooled_variance.clamp_min(1e-300).sqrt()
    shares = class_counts / class_counts.sum(2, keepdim=True).clamp_min(1)
    pooled_shares = class_counts[0].sum(0) / sizes.sum()

    # 3. Join the samples for the plot, and compare the holders' principal axes.
    points, labels, generated = (torch.cat(parts) for parts in zip(*shown, strict=True))
    statistics = [holders.get(holder) for holder in range(max(holders) + 1)]
    alike, same, different = _compare_axes([*on_all_cores(_principal_axes, statistics)])

    return AugmentationEffects(
        counts=class_counts,
        label_distance=(shares - pooled_shares).abs().sum(2) / 2,
        embedding_distance=(client_means - pooled_mean).norm(dim=2) / spread,
        similarity=alike,
        same=same,
        different=different,
        points=_project_points(points, generated),
        labels=labels,
        generated=generated,
    )


def _gather(holders: dict[int, Statistics], holder: Tensor, x: Tensor, y: Tensor, classes: int) -> None:
    """Add the samples x[s, d], y[s] of evenly spaced classes to the statistics of their holders holder[s]."""
    step = ceil(classes / COMPARED_CLASSES)
    for each in holder.unique().tolist():
        chosen = (holder == each) & (y % step == 0)
        own = statistics_of(x[chosen], y[chosen] // step, ceil(classes / step))
        holders[each] = merge(holders[each], own) if each in holders else own


def _principal_axes(statistics: Statistics | None) -> dict[int, Tensor]:
    """Return the first axes [AXES, d] of each class that has as many."""
    if statistics is None:
        return {}
    shapes = (shape_of(statistics.scatter(label), count) for label, count in enumerate(statistics.counts.tolist()))
    return {label: shape.axes[:AXES].clone() for label, shape in enumerate(shapes) if len(shape.values) >= AXES}


def _compare_axes(axes_by_holder: list[dict[int, Tensor]]) -> tuple[Tensor, float, float]:
    """Return `similarity`, `same` and `different` of `AugmentationEffects`, by the measure `shapes.similarity`."""
    matrix = torch.full((len(axes_by_holder),) * 2, torch.nan, dtype=torch.float64)
    labels = [torch.tensor([*axes]) for axes in axes_by_holder]
    stacked = {holder: torch.stack([*axes.values()], dim=1) for holder, axes in enumerate(axes_by_holder) if axes}
    same = [matrix.new_empty(0)]
    different = [matrix.new_empty(0)]
    for one, other in combinations_with_replacement(stacked, 2):
        similarities = (stacked[one] @ stacked[other].mT).abs().mean(0)
        is_same_class = labels[one][:, None] == labels[other]
        matrix[one, other] = matrix[other, one] = similarities[is_same_class].mean()
        if one != other:
            same.append(similarities[is_same_class])
            different.append(similarities[~is_same_class])
    return matrix, float(torch.cat(same).mean()), float(torch.cat(different).mean())


def _some(client: AugmentedSet) -> tuple[Tensor, Tensor, Tensor]:
    """Return evenly spaced real and generated samples, their labels, and the mask of the generated ones."""
    parts = (torch.arange(client.real), torch.arange(client.real, len(client.y)))
    chosen = [part[:: max(1, -(-len(part) // DRAWN_SAMPLES))] for part in parts]
    places = torch.cat(chosen)
    return client.x[places].double(), client.y[places], places >= client.real


def _project_points(points: Tensor, generated: Tensor) -> Tensor:
    """Project the points onto the first two principal axes of the real ones."""
    real = points[~generated]
    centred = points - real.mean(0)
    _, _, axes = torch.linalg.svd(centred[~generated], full_matrices=False)
    flat: Tensor = centred @ axes[:2].mT
    return torch.nn.functional.pad(flat, (0, 2 - flat.shape[1]))
