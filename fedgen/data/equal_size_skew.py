"""Label skew per client: equal numbers of samples, with a separate class distribution for each client."""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from fedgen.contracts.targets import TargetKind
from fedgen.data.partition import Labels, Partition, Shard, Shards
from fedgen.registry import register

Shares = NDArray[np.float64]


@register("partition", "client_dirichlet")
@dataclass(frozen=True, kw_only=True)
class ClientDirichlet(Partition):
    """Label skew with equal sizes: every client draws its class proportions from a Dirichlet distribution.

    q ~ Dirichlet(alpha p), p being the shares of the classes in all samples.  One client after another, in random
    order, draws its samples by q without replacement; where a class is used up, its share goes to the others,
    so that the last clients hold what is left.  Sizes are equal up to one sample.

    >>> shards = ClientDirichlet(alpha=0.1).split(np.arange(1000) % 10, 20, np.random.default_rng(0))
    >>> {len(shard) for shard in shards}
    {50}

    Source: T. Hsu, H. Qi, M. Brown, arXiv 1909.06335 (2019), section 3.
    """

    alpha: Annotated[float, Field(gt=0, le=1e6, description="Dirichlet concentration; smaller is more non-IID")] = 1.0
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes",)

    display_name = "Dirichlet by client"

    def split(self, labels: Labels, clients: int, generator: np.random.Generator) -> Shards:
        classes, counts = np.unique(labels, return_counts=True)
        by_class = [generator.permutation(np.flatnonzero(labels == label)) for label in classes]
        used = np.zeros_like(counts)
        sizes = len(labels) // clients + (np.arange(clients) < len(labels) % clients)
        shards: list[Shard] = [np.empty(0, np.int64)] * clients
        for client in generator.permutation(clients).tolist():
            shares = generator.dirichlet(self.alpha * counts / len(labels))
            class_sizes = _draw_counts(int(sizes[client]), shares, counts - used, generator)
            pieces = zip(by_class, used, class_sizes, strict=True)
            parts = [samples[first : first + count] for samples, first, count in pieces]
            shards[client] = np.sort(np.concatenate(parts))
            used = used + class_sizes
        return shards


def _draw_counts(size: int, shares: Shares, left: Shard, generator: np.random.Generator) -> Shard:
    """Draw a client's number of samples per class, `size` in total, from the remaining samples."""
    class_sizes = np.zeros_like(left)
    while (missing := size - int(class_sizes.sum())) > 0:
        chances = np.where(class_sizes < left, shares, 0)
        if not chances.sum() > 0:  # it wants only classes that are used up
            chances = (left - class_sizes).astype(np.float64)
        class_sizes += np.minimum(generator.multinomial(missing, chances / chances.sum()), left - class_sizes)
    return class_sizes
