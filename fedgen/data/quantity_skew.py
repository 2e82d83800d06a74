"""Quantity skew: clients hold identically distributed samples in unequal numbers."""

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from fedgen.data.partition import Partition, Shards, check_minimum, fill
from fedgen.parameters import Array
from fedgen.registry import register


@register("partition", "quantity")
@dataclass(frozen=True, kw_only=True)
class Quantity(Partition):
    """Quantity skew: every client holds random samples, and their numbers differ.

    Shares of the samples are p ~ Dirichlet(alpha, ..., alpha), or follow a power law: p_k ~ k^-alpha, for the clients
    in random order.  A client left with fewer than `minimum` samples takes random ones from the client with the most.

    >>> shards = Quantity(law="power", alpha=1.0).split(np.zeros(110), 3, np.random.default_rng(0))
    >>> sorted(map(len, shards))
    [20, 30, 60]

    Source: Q. Li, Y. Diao, Q. Chen, B. He, arXiv 2102.02079 (2021), section IV-C; the power law as in T. Li et al.,
    arXiv 1812.06127 (2018), section 5.1.
    """

    law: Annotated[Literal["dirichlet", "power"], Field(description="distribution of the clients' sizes")] = "dirichlet"
    alpha: Annotated[
        float,
        Field(
            gt=0,
            le=1e6,
            description="Dirichlet concentration (smaller is more skewed), or exponent of the power law (larger is)",
        ),
    ] = 0.5
    minimum: Annotated[int, Field(ge=1, description="minimum number of samples per client")] = 1

    def split(self, labels: Array, clients: int, generator: np.random.Generator) -> Shards:
        check_minimum(self.minimum, clients, len(labels))
        if self.law == "power":
            shares = generator.permutation(np.arange(1.0, clients + 1) ** -self.alpha)
        else:
            shares = generator.dirichlet([self.alpha] * clients)
        ends = np.round(np.cumsum(shares) / shares.sum() * len(labels)).astype(np.int64)
        owner = np.empty(len(labels), np.int64)
        owner[generator.permutation(len(labels))] = np.searchsorted(ends, np.arange(len(labels)), side="right")
        fill(owner, clients, self.minimum, generator)
        return [np.flatnonzero(owner == client) for client in range(clients)]
