"""The partitions of published experiments on embeddings: label skew of all clients, and domains with label skew."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import TargetKind
from fedgen.data.partition import Labels, Ownership, Partition, Shards, fill
from fedgen.errors import ClientCountError, SettingError
from fedgen.registry import register

Shares = NDArray[np.float64]
Beta = Annotated[float, Field(gt=0, description="Dirichlet concentration; smaller is more non-IID")]
Seed = Annotated[int | None, Field(ge=0, description="seed of the partition; default: data.split_seed")]


@register("partition", "label_skew")
@dataclass(frozen=True, kw_only=True)
class LabelSkew(Partition):
    """Label skew: every client gets one sample of every class, and the rest in Dirichlet(beta) proportions.

    Class by class: shuffle, one sample to each of K clients, round(p_k n) of the n others to client k, where
    p ~ Dirichlet(beta, ..., beta); the last client takes what rounding leaves.

    If classes have fewer samples than there are clients, an empty client takes one sample from the largest client.

    >>> shards = LabelSkew(beta=0.1).split(np.arange(1000) % 10, 20, np.random.default_rng(0))
    >>> {len(set(shard % 10)) for shard in shards}, sum(map(len, shards))
    ({10}, 1000)

    Source: Y. Ma, W. Dai, W. Huang, J. Chen, arXiv 2503.06457 (2025), the partition of its experiments.
    """

    beta: Beta = 0.1
    seed: Seed = None
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes",)

    def split(self, labels: Labels, clients: int, generator: np.random.Generator) -> Shards:
        generator = generator if self.seed is None else np.random.default_rng(self.seed)
        owner = np.empty(len(labels), np.int64)
        for label in np.unique(labels):
            samples = generator.permutation(np.flatnonzero(labels == label))
            owner[samples[:clients]] = np.arange(min(clients, len(samples)))
            rest = samples[clients:]
            counts = np.round(generator.dirichlet([self.beta] * clients) * len(rest)).astype(np.int64)
            owner[rest] = np.searchsorted(np.cumsum(counts)[:-1], np.arange(len(rest)), side="right")
        fill(owner, clients, 1, generator)
        return [np.flatnonzero(owner == client) for client in range(clients)]


@register("partition", "domains")
@dataclass(frozen=True, kw_only=True)
class Domains(Partition):
    """Every client holds samples of one domain, with label skew between the clients where `beta` is given.

    Client k, of domain k mod D, takes int(p_kc n_c) of the n_c samples of class c of its domain, in the data set's
    order, behind those of the domain's clients before it; p[K, C] = dirichlet([beta] * K, C).T.  What nobody takes
    stays unused.  Without beta each of the h clients of a domain takes int(n / h) of its samples at random.  A client
    that would be empty gets one sample of its domain.

    >>> labels, domain = np.arange(60) % 3, np.arange(60) % 2
    >>> [len(shard) for shard in Domains(beta=1.0).split(labels, 2, np.random.default_rng(0), domain)]
    [14, 13]

    Raises SettingError for a data set without domains, or with more domains than clients, or with fewer samples in a
    domain than it has clients.
    Source: Y. Ma, W. Dai, W. Huang, J. Chen, arXiv 2503.06457 (2025), the partition Office-Home-LDS.
    """

    beta: Annotated[
        float | None, Field(gt=0, description="Dirichlet concentration of the label skew; smaller is more non-IID")
    ] = None
    seed: Seed = None
    in_file_order: Annotated[
        bool,
        Field(description="without beta, deal the samples in the data set's order, as earlier releases did"),
    ] = False

    def split(
        self, labels: Labels, clients: int, generator: np.random.Generator, domain: Labels | None = None
    ) -> Shards:
        if domain is None:
            raise SettingError(
                "data.partition 'domains' needs a data set with domains, such as office_caltech10; for one from the "
                "Hugging Face Hub, name the column of domains in data.dataset.domain"
            )
        if self.beta is not None and (labels.ndim > 1 or not np.issubdtype(labels.dtype, np.integer)):
            raise SettingError("data.partition 'domains': beta is skew of classes, which the data have none of")

        generator = generator if self.seed is None else np.random.default_rng(self.seed)
        present = np.unique(domain)  # a domain may have only test samples
        domains = len(present)
        if clients < domains:
            raise ClientCountError(
                f"data.partition 'domains': data.clients = {clients} is less than the {domains} domains; ask for at "
                f"least {domains}"
            )

        # owner[s] is each sample's client, or -1 if nobody takes it. shares[clients, classes] is p of the class
        # docstring.
        owner = np.full(len(labels), -1)
        classes = 0 if self.beta is None else int(labels.max()) + 1
        shares = None if self.beta is None else generator.dirichlet([self.beta] * clients, classes).T

        for place, number in enumerate(present):
            holders = np.arange(place, clients, domains)
            samples = np.flatnonzero(domain == number)
            if len(samples) < len(holders):
                raise ClientCountError(
                    f"data.partition 'domains': domain {number} has {len(samples)} training samples for "
                    f"{len(holders)} clients; lower data.clients or data.validation, or add samples of it"
                )

            if shares is None:
                # Files are often sorted by class, so consecutive samples would have few classes.
                order = samples if self.in_file_order else generator.permutation(samples)
                _deal(owner, order, holders, np.full(len(holders), 1 / len(holders)))
            else:
                # A class's shares sum to 1 over all clients, not over this domain's holders. The shares
                # of the other domains' clients therefore stay unused.
                for label in range(classes):
                    _deal(owner, samples[labels[samples] == label], holders, shares[holders, label])
            _fill_empty_holders(owner, samples, holders, generator)

        return [np.flatnonzero(owner == client) for client in range(clients)]

    def owned(self, dataset: Dataset, folder: Path) -> Ownership | None:
        return None if dataset.domain is None else Ownership(dataset.domain.numpy())


def _deal(owner: Labels, samples: Labels, holders: Labels, shares: Shares) -> None:
    """Assign int(share * n) consecutive samples to each holder, in owner[s]."""
    counts = (shares * len(samples)).astype(np.int64)
    owner[samples[: counts.sum()]] = np.repeat(holders, counts)


def _fill_empty_holders(owner: Labels, samples: Labels, holders: Labels, generator: np.random.Generator) -> None:
    """Give each empty holder one of its domain's samples, in owner[s]: an unused one, or one of the largest holder."""
    for holder in np.setdiff1d(holders, owner[samples]):
        candidates = samples[owner[samples] < 0]
        if not len(candidates):
            largest_holder = np.bincount(owner[samples]).argmax()
            candidates = samples[owner[samples] == largest_holder]
        owner[generator.choice(candidates)] = holder
