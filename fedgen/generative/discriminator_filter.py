"""Generates more samples than are wanted, and keeps those that the clients' discriminators find most realistic."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from fedgen.generative.gan import Gan
from fedgen.generative.module_tensors import load_into, measure_buffers
from fedgen.models.tensor_kinds import list_row_tensors, list_statistics
from fedgen.parameters import Layout

BATCH_SIZE = 500
"""The number of samples that a network generates or scores at a time."""


@dataclass(frozen=True)
class DiscriminatorFilter:
    """Keeps the most realistic of each label's generated samples.

    The score of a sample with label y is the mean of the discriminators' scores, weighted by how many samples of y each
    has seen. A single discriminator can therefore change it by at most its weight.

    Attributes:
        rows: The parameters [m, q] of m discriminators.
        layout: The layout of a row.
        counts: The label counts [m, classes] of the discriminators' clients.
        keep: The fraction of the samples that is kept.
    """

    rows: Tensor
    layout: Layout
    counts: Tensor
    keep: float

    @property
    def weights(self) -> Tensor:
        """The weights float64[m, classes] of the discriminators, which sum to 1 for each label that any has seen."""
        counts = self.counts.cpu().double().nan_to_num(nan=0, posinf=0, neginf=0).clamp_min(0)
        return counts / counts.sum(0).clamp_min(1e-300)

    def list_candidates(self, labels: Tensor) -> Tensor:
        """Return the labels int64[c] of the candidates that are needed to keep samples for labels[n]."""
        candidates_per_label = (torch.bincount(labels) / self.keep).ceil().long()
        return torch.repeat_interleave(torch.arange(len(candidates_per_label)), candidates_per_label)

    def select_best(self, gan: Gan, x: Tensor, y: Tensor, labels: Tensor) -> Tensor:
        """Select the best-scoring samples [n, ...] for labels[n] from the candidates x[c, ...], y[c]."""
        scores = self.score(gan, x, y)
        selected = torch.empty_like(labels)
        for label in labels.unique().tolist():
            outputs = (labels == label).nonzero()[:, 0]
            candidates = (y == label).nonzero()[:, 0]
            best = scores[candidates].argsort(descending=True, stable=True)[: len(outputs)]
            # They stay in the order of drawing, so that any prefix of the samples is representative.
            selected[outputs] = candidates[best.sort().values]
        return x[selected]

    def score(self, gan: Gan, x: Tensor, y: Tensor) -> Tensor:
        """Score the candidates x[c, ...], y[c] from 0 to 1, as float64[c]. Each discriminator is loaded into `gan`."""
        total = torch.zeros(len(y), dtype=torch.float64)
        for row, label_weights in zip(self.rows, self.weights, strict=True):
            with_seen_label = (label_weights[y] > 0).nonzero()[:, 0]
            if len(with_seen_label):
                load_into(gan, self.layout.view(row))
            for batch in with_seen_label.split(BATCH_SIZE):
                scores = gan.likeness(x[batch].to(row), y[batch].to(row.device)).cpu().double()
                total[batch] += label_weights[y[batch]] * scores.nan_to_num(0).clamp(0, 1)
        return total

    def calibrate(self, gan: Gan, batches: Sequence[tuple[Tensor, ...]]) -> Self:
        """Return a filter whose rows also hold each discriminator's running statistics, measured on these inputs."""
        discriminator = gan.get_submodule("discriminator")
        shapes = {f"discriminator.{name}": tuple(value.shape) for name, value in list_statistics(discriminator).items()}
        layout = self.layout.extended(**shapes)
        rows = []
        for row in self.rows:
            load_into(gan, self.layout.view(row))
            measure_buffers(discriminator, batches)
            rows.append(layout.flatten(list_row_tensors(gan)))
        return replace(self, rows=torch.stack(rows), layout=layout)


@dataclass(frozen=True, eq=False)
class LoadedFilter:
    """A filter, and the module into which its discriminators are loaded one after the other."""

    discriminators: DiscriminatorFilter
    gan: Gan
