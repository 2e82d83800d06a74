"""Counts the labels of each client, for the report on how the data is distributed."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import TargetKind
from fedgen.data.feature_skew import FeatureSkew
from fedgen.data.partition import sample_means
from fedgen.data.round_ranges import round_bounds

BINS = 12
"""The number of equal-width bins for regression targets."""


@dataclass(frozen=True)
class Holdings:
    """How many samples of each label the N clients have.

    Attributes:
        kind: The type of the targets.
        columns: The names of the classes or labels, or of the bins of a regression; empty for other targets.
        counts: int64[N, columns], the samples of each client in each column.
        samples: int64[N], all samples of each client.
        measure: The name of what the feature skew varies between the clients, or "".
        amounts: Its value for each client.
        owners: The names of the clients, if the data has them.
    """

    kind: TargetKind
    columns: tuple[str, ...]
    counts: Tensor
    samples: Tensor
    measure: str = ""
    amounts: tuple[float, ...] = ()
    owners: tuple[str, ...] = ()

    @classmethod
    def of(
        cls,
        dataset: Dataset,
        shards: Sequence[Tensor],
        skew: FeatureSkew | None = None,
        owners: tuple[str, ...] = (),
        hides_extremes: bool = False,
    ) -> Holdings:
        """Count the labels of each shard. With `hides_extremes`, the bins of a regression span a rounded range."""
        kind = dataset.labelled.kind
        y = dataset.y
        names = dataset.classes
        if kind == "numbers":  # a regression
            y, names = _bin_targets(torch.cat(list(shards)), y, hides_extremes)
        samples = torch.tensor([len(shard) for shard in shards])
        measure = "" if skew is None else skew.measure
        amounts = () if skew is None else tuple(skew.amounts(len(shards)).tolist())
        if kind in ("tokens", "masks", "custom"):
            names = ()
            counts = torch.zeros(len(shards), 0, dtype=torch.int64)
        elif kind == "labels":  # multi-label targets, with a column of 0 and 1 per label
            counts = torch.stack([y[shard].sum(0).long() for shard in shards])
        else:  # classes or bins; a negative label means that the sample has none
            by_client = (y[shard] for shard in shards)
            counts = torch.stack([torch.bincount(labels[labels >= 0], minlength=len(names)) for labels in by_client])
        return cls(kind, names, counts, samples, measure, amounts, owners)


def _bin_targets(training_indices: Tensor, y: Tensor, hides_extremes: bool) -> tuple[Tensor, tuple[str, ...]]:
    """Return the bin of each target (of its mean, for vectors) and the names of the bins."""
    values = sample_means(y.numpy())
    training_values = values[training_indices.numpy()]
    if hides_extremes:
        training_values = np.array(round_bounds(float(training_values.min()), float(training_values.max())), np.float64)
    try:
        edges = np.histogram_bin_edges(training_values, BINS)
    except ValueError:  # targets so close to one another that float32 has no numbers between them
        margin = BINS * float(np.spacing(np.abs(training_values).max()))
        edges = np.linspace(float(training_values.min()) - margin, float(training_values.max()) + margin, BINS + 1)
    return torch.from_numpy(np.digitize(values, edges[1:-1])), _name_bins(edges.tolist())


def _name_bins(edges: list[float]) -> tuple[str, ...]:
    """Name each bin by its edges, with three significant digits, or as many as it takes to tell them apart."""
    for digits in range(3, 18):  # 17 digits identify any float
        texts = [f"{edge:.{digits}g}" for edge in edges]
        if len(set(texts)) == len(set(edges)):
            break
    return tuple(f"{low} to {high}" for low, high in pairwise(texts))
