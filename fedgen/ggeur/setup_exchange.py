"""The setup exchange of GGEUR: the statistics that a participant sends, and how the server pools them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from fedgen.basics.duplicates import is_distinct
from fedgen.contracts import Block, Broadcast, Inbox, RunInfo, Samples
from fedgen.errors import FedgenError
from fedgen.geometry.effects import remove_client_effects
from fedgen.geometry.pooling import plain_pooled, possible_classes, robust_pooled
from fedgen.geometry.statistics import Statistics, statistics_of
from fedgen.geometry.uploads import Upload
from fedgen.machine.cores import on_all_cores
from fedgen.machine.device import HOST, on_host
from fedgen.privacy.noise import NoisySums

PHASE = "ggeur.statistics"


@dataclass(frozen=True)
class StatisticsPool:
    """The pooled statistics, their k contributors, and each one's means[k, C, d] (NaN for withheld classes)."""

    statistics: Statistics
    clients: Tensor
    means: Tensor


@dataclass(frozen=True)
class StatisticsExchange:
    """The upload and pooling of class statistics. `setting` names the option that asks for it, in errors.

    `bound` and `by_class` select `robust_pooled`. `needs_rows` means that the individual rows are needed. `noise`
    makes the sum private, and comes from the seeded streams if `repeatable`.
    """

    encoding: Upload
    classes: int
    minimum_count: int
    bound: float | None
    needs_rows: bool
    noise: NoisySums | None
    repeatable: bool = False
    by_class: bool = False
    legacy_pooling: bool = False
    client_effects: bool = False
    phase: str = PHASE
    setting: str = "training.wrappers 'ggeur'"

    @property
    def summed(self) -> bool:
        """Whether only the pool is needed, so that rows may be summed in transit."""
        return self.encoding.additive and self.bound is None and not self.needs_rows

    def broadcast(self, model: Tensor) -> Broadcast:
        reduce: Literal["sum", "gather"] = "sum" if self.summed else "gather"
        screened = self.bound is not None
        return Broadcast(model, self.encoding.layout, phase=self.phase, reduce=reduce, everyone=True, screened=screened)

    def rows(self, samples: Callable[[Tensor], tuple[Tensor, Tensor]], block: Block) -> Tensor:
        """Encode the rows [n, size] of a block. `samples` returns x[s, d] and y[s] for one client's positions."""

        def encode_client(places: Tensor) -> Tensor:
            return self.encoding.encode(self.statistics(*samples(places)))

        rows = block.start.new_empty(len(block.clients), self.encoding.layout.size, dtype=self.encoding.layout.dtype)
        places = places_of(block)
        parts = on_all_cores(encode_client, places) if rows.device == HOST else map(encode_client, places)
        for row, own in zip(rows, parts, strict=True):
            row.copy_(own)
        if self.noise is None:
            return rows
        normal = block.normal("ggeur.privacy", rows.shape[1]) if self.repeatable else None
        return self.noise.with_noise(rows, normal)

    def statistics(self, x: Tensor, y: Tensor) -> Statistics:
        """Compute a client's statistics. Small classes are withheld, but not under noise, as that leaks counts.

        Duplicates count once towards `minimum_count`: the mean of many copies of a sample is that sample.
        """
        if self.noise is not None:
            return statistics_of(self.noise.clip_samples(x), y, self.classes)
        whole = statistics_of(x, y, self.classes)
        distinct = torch.zeros_like(whole.counts).index_add(0, y, is_distinct(x, y).double())
        return whole.only(distinct >= self.minimum_count)

    def pool(self, inbox: Inbox) -> StatisticsPool:
        """Pool the received statistics. Raises FedgenError if no participant is accepted."""
        if self.summed:
            pooled = self.encoding.decode(on_host(inbox.aggregate))
            # Drop invalid classes or, with noise, those whose count is below one.
            pooled = possible_classes(pooled) if self.noise is None else pooled.only(pooled.counts >= 1)
            return StatisticsPool(pooled, inbox.clients, torch.empty(0))
        assert inbox.updates is not None
        parts = map(self.encoding.decode, on_host(inbox.updates.collect()))
        try:
            if self.bound is None:
                trusted = plain_pooled(parts)
            else:
                trusted = robust_pooled([*parts], self.bound, self.bound, self.by_class, self.legacy_pooling)
        except ValueError as error:
            raise FedgenError(f"{self.setting}: {error}") from error
        means = torch.stack(list(trusted.means.values()))
        statistics = trusted.statistics
        if self.client_effects:
            statistics = remove_client_effects(statistics, torch.stack(list(trusted.counts.values())), means)
        return StatisticsPool(statistics, inbox.clients[list(trusted.means)], means.float())


def describe_withheld(run_info: RunInfo, minimum_count: int) -> str:
    """Name the classes that have samples, but too few at every client; "" if there is none or counts are unknown."""
    counts, names = run_info.class_counts, run_info.targets.names
    withheld = [] if counts is None else ((counts < minimum_count).all(0) & counts.any(0)).nonzero().flatten().tolist()
    if not withheld:
        return ""
    listed = ", ".join(repr(names[label]) for label in withheld[:10]) + (", ..." if len(withheld) > 10 else "")
    return (
        f"no client has the {minimum_count} samples that it needs to share the statistics of a class, for "
        f"{len(withheld)} of {len(names)} classes ({listed})"
    )


def take_to_host(samples: Samples, places: Tensor) -> tuple[Tensor, Tensor]:
    x, y = samples.take(places)
    return on_host(x), on_host(y)


def places_of(block: Block) -> list[Tensor]:
    return [places[:count] for places, count in zip(block.samples.index, block.counts.tolist(), strict=True)]
