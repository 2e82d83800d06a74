"""Samples new embeddings around local ones, around other domains' prototypes, or around the pooled mean."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from fedgen.geometry.shapes import Geometry
from fedgen.geometry.statistics import checked_samples
from fedgen.machine.device import HOST, on_host
from fedgen.machine.generator import Noise
from fedgen.old_names import old_functions, with_old_names
from fedgen.parameters import canonical

Centre = Literal["sample", "mean"]

DRAWN_TOGETHER = 1_024
"""The number of samples whose noise is in memory at a time."""

COLUMNS = 128
"""The features generated together on a CPU, so that the zero part of a triangular root is skipped."""


@dataclass(frozen=True)
class AugmentedSet:
    """x float32[s + g, d], y int64[s + g]: the real samples first, then those that were generated."""

    x: Tensor
    y: Tensor
    real: int

    def on_host(self) -> AugmentedSet:
        return AugmentedSet(on_host(self.x), on_host(self.y), self.real)


def augment(
    x: ArrayLike | Tensor,
    y: ArrayLike | Tensor,
    geometry: Geometry,
    *,
    target: int | Sequence[int],
    centre: Centre = "mean",
    prototypes: Tensor | None = None,
    per_prototype: int = 0,
    seed: int = 0,
) -> AugmentedSet:
    """Add generated samples to x[s, d], y[s] until every class reaches its target, on the device of x.

    Args:
        target: The number of samples, for all classes or for each.
        centre: "sample" cycles through the real samples, filling only their classes; "mean" uses the pooled means.
        prototypes: [D, C, d], the class means of other domains or NaN. Each gets `per_prototype` further samples.
        seed: Equal seeds give equal samples on one kind of device.

    Raises ValueError if the arguments do not fit together.

    Source: Y. Ma et al., arXiv 2503.06457 (2025), algorithms 1 and 2. M. Luo et al., arXiv 2106.05001 (2021), sample
    around the pooled mean at the server.

    >>> from fedgen.geometry.shapes import geometry_of
    >>> from fedgen.geometry.statistics import statistics_of
    >>> x, y = np.random.default_rng(0).normal(size=(40, 3)), np.arange(40) % 2
    >>> geometry = geometry_of(statistics_of(x, y, classes=2))
    >>> augmented = augment(x[:5], y[:5], geometry, target=100)
    >>> augmented.x.shape, torch.bincount(augmented.y).tolist(), augmented.real
    (torch.Size([200, 3]), [100, 100], 5)
    """
    classes, features = geometry.means.shape
    x, y = checked_samples(x, y, classes)
    if x.shape[1] != features:
        raise ValueError(f"x has {x.shape[1]} features, the geometry {features}")
    x = x.float()
    y = y.to(x.device)
    geometry = Geometry(*(tensor.to(x.device) for tensor in vars(geometry).values()))
    counts = torch.bincount(y, minlength=classes).tolist()
    fill = to_draw(counts, geometry, target, centre)
    around = prototypes.to(x.device) if prototypes is not None and per_prototype else x.new_empty(0, classes, features)
    known = on_host(~around[..., 0].isnan() & (geometry.counts > 0))
    total = len(y) + sum(fill) + int(known.sum()) * per_prototype
    out_x, out_y = x.new_empty(total, features), x.new_empty(total, dtype=torch.int64)
    out_x[: len(y)], out_y[: len(y)] = x, y
    seeds = np.random.SeedSequence(seed).generate_state(classes * (len(around) + 1), np.uint64)
    end = len(y)
    for label in range(classes):
        own = geometry.means[label, None] if centre == "mean" else x[y == label]
        centres = [(own, fill[label]), *((each[None], per_prototype) for each in around[:, label])]
        wanted = [True, *known[:, label].tolist()]
        for place, (points, number) in enumerate(centres):
            if wanted[place] and number:
                generator = Noise(int(seeds[label * len(centres) + place] >> np.uint64(1)), x.device)
                draw(out_x[end : end + number], points, *geometry.root(label), generator)
                out_y[end : end + number] = label
                end += number
    return AugmentedSet(out_x, out_y, len(y))


@with_old_names
def to_draw(counts: Sequence[int], geometry: Geometry, target: int | Sequence[int], centre: Centre) -> list[int]:
    """Count the samples that each class lacks; 0 for a class without statistics or without a centre."""
    targets = [target] * len(counts) if isinstance(target, int) else list(target)
    if len(targets) != len(counts):
        raise ValueError(f"target: {len(targets)} numbers for {len(counts)} classes; give one, or one for every class")
    known = (geometry.counts > 0).tolist()
    return [
        max(0, want - have) if knows and (have or centre == "mean") else 0
        for want, have, knows in zip(targets, counts, known, strict=True)
    ]


def draw(out: Tensor, centres: Tensor, root: Tensor, remainder: float, generator: Noise) -> None:
    """Write centres[h mod k] + noise of covariance root^T root + remainder^2 I into each row h of out[m, d]."""
    out.copy_(centres[torch.arange(len(out), device=out.device) % len(centres)])
    root = root[: _last_row(root)]
    parts = [(slice(None), root)]
    if out.device == HOST:
        blocks = [slice(first, first + COLUMNS) for first in range(0, out.shape[1], COLUMNS)]
        parts = [(columns, canonical(root[: _last_row(root[:, columns]), columns])) for columns in blocks]
    for first in range(0, len(out), DRAWN_TOGETHER):
        rows = out[first : first + DRAWN_TOGETHER]
        noise = generator.normal(len(rows), len(root))
        for columns, part in parts:
            rows[:, columns] += noise[:, : len(part)] @ part
        if remainder:
            rows += remainder * generator.normal(*rows.shape)


def _last_row(root: Tensor) -> int:
    """Count the rows up to the last non-zero one."""
    used = root.any(1).nonzero()
    return int(used[-1]) + 1 if len(used) else 0


MOST_BYTES = 1 << 30


@dataclass(frozen=True)
class _Made:
    sources: Sequence[Tensor]
    places: Tensor
    result: AugmentedSet

    def still_holds(self, sources: Sequence[Tensor], places: Tensor) -> bool:
        """Return whether the inputs are the same objects, which suffices as nothing is changed in place."""
        if len(sources) != len(self.sources) or not torch.equal(places, self.places):
            return False
        return all(one is other for one, other in zip(sources, self.sources, strict=True))


@dataclass(frozen=True)
class Recall:
    """A cache of each client's last augmentation, which evicts the oldest beyond a gigabyte."""

    _made: OrderedDict[int, _Made] = field(default_factory=OrderedDict)

    def get(
        self, client: int, sources: Sequence[Tensor], places: Tensor, make: Callable[[], AugmentedSet]
    ) -> AugmentedSet:
        """Return the cached result for these source tensors and positions, or call `make`."""
        known = self._made.get(client)
        if known is not None and known.still_holds(sources, places):
            return known.result
        result = make()
        self._made[client] = _Made(tuple(sources), places.clone(), result)
        self._made.move_to_end(client)
        while len(self._made) > 1 and sum(each.result.x.nbytes for each in self._made.values()) > MOST_BYTES:
            self._made.popitem(last=False)
        return result


if not TYPE_CHECKING:  # a type checker would accept every name
    __getattr__ = old_functions(__name__)
