"""Rows that stay with the workers, cut into a few wide stripes of columns."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.clients.gpu_placement import upload
from fedgen.contracts import ChunkFunction, Columns
from fedgen.custom.chunk_seeding import with_chunk_seeding
from fedgen.federation.components import Components
from fedgen.machine.device import rows_at
from fedgen.rows import Only, apply, chunk_gram, chunk_squares, columns_of
from fedgen.server.pools.placement import round_robin
from fedgen.server.pools.pool import Pool, TaskItems, results_or_raise

FAILED = "a slice of the round's updates could not be aggregated"


@dataclass(frozen=True)
class Stripe:
    """Some consecutive slices of all rows, as the chunks of the plans in order."""

    columns: Columns
    chunks: tuple[RemoteRef[Tensor], ...]


@dataclass(frozen=True)
class Reorder:
    """A chunk function that takes the rows of chunk[n, c] in `order`."""

    order: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return rows_at(chunk, self.order)


@dataclass(frozen=True)
class SliceComputation:
    """The computation on every slice of `width` columns: `functions` in order, then `last`."""

    last: Callable[[Tensor], Tensor]
    functions: tuple[ChunkFunction, ...]
    width: int

    def discards_up_to(self, column: int) -> bool:
        """Return whether the result has no column before this one, as when only the statistics are read."""
        selection = self.functions[-1] if self.functions else None
        return isinstance(selection, Only) and column <= selection.part.start


@dataclass(frozen=True)
class SlicedRows:
    """`Rows` on a pool. A stripe is computed on the same node in every pass, so that its chunks cross a link once.

    chunks_by_stripe[stripe][plan] is the handle of a chunk[rows of the plan, columns of the stripe]. A stripe has
    `stripe` columns, a multiple of `slice`, or one slice if that is 0. Results are added slice by slice, so their bits
    depend on `slice` and not on the stripes.
    """

    pool: Pool
    chunks_by_stripe: tuple[tuple[RemoteRef[Tensor], ...], ...]
    size: int
    slice: int
    stripe: int = 0
    functions: tuple[ChunkFunction, ...] = ()

    @property
    def chunk_width(self) -> int:
        """The `Transport.chunk_width` with which further rows get the same stripes."""
        return self.stripe

    @property
    def pending_computation(self) -> SliceComputation:
        """The computation that applies the functions of `map`, and reduces nothing."""
        return SliceComputation(Tensor.contiguous, self.functions, self.slice)

    def map(self, function: ChunkFunction) -> Self:
        return replace(self, functions=(*self.functions, with_chunk_seeding(function)))

    def gram(self) -> Tensor:
        return torch.stack(list(self.each(chunk_gram))).sum(0)

    def norms(self) -> Tensor:
        return torch.stack(list(self.each(chunk_squares))).sum(0).sqrt()

    def collect(self) -> Tensor:
        if not self.pool.remote or self.size <= self.slice:
            return torch.cat(list(self.each(Tensor.contiguous)), dim=1)
        items = self.stripes
        items.aggregate = lambda result: result if isinstance(result, RemoteRef) else None
        results = self.pool.map(collect_stripe, items, self.pending_computation, keep=1)
        stripes: list[RemoteRef[Tensor] | Tensor] = results_or_raise(results, FAILED)
        return torch.cat(
            [self.pool.fetch(part)[None] if isinstance(part, RemoteRef) else part for part in stripes], dim=1
        )

    def each(self, function: Callable[[Tensor], Tensor]) -> Iterator[Tensor]:
        reduction = SliceComputation(function, self.functions, self.slice)
        results = self.pool.map(compute_slices, self.stripes, reduction)
        stripes = results_or_raise(results, FAILED)
        return (chunk for stripe in stripes for chunk in stripe)

    @property
    def stripes(self) -> TaskItems[Stripe]:
        """The items of one pass."""
        columns = columns_of(self.size, self.stripe or self.slice)
        items = [Stripe(part, chunks) for part, chunks in zip(columns, self.chunks_by_stripe, strict=True)]
        return TaskItems.of(items, round_robin(len(items), self.pool.nodes))


def compute_slices(components: Components, reduction: SliceComputation, stripe: Stripe) -> list[Tensor]:
    """Map and reduce each slice of a stripe, for example to its Gram matrix."""
    first = stripe.columns.start
    reduction = upload(reduction, stripe.chunks[0].value.device)
    results: list[Tensor] = []
    for part in columns_of(stripe.columns.stop - first, reduction.width):
        columns = slice(first + part.start, first + part.stop)
        if results and reduction.discards_up_to(columns.stop):
            results.append(results[0])  # like the first slice, it keeps no column
            continue
        chunk = torch.cat([held.value[:, part] for held in stripe.chunks])
        results.append(reduction.last(apply(reduction.functions, chunk, columns)))
    return results


def collect_stripe(components: Components, reduction: SliceComputation, stripe: Stripe) -> RemoteRef[Tensor] | Tensor:
    """The mapped rows[k, c] of a stripe. A single whole row, such as an aggregate, stays on the node as [c]."""
    rows = torch.cat(compute_slices(components, reduction, stripe), dim=1)
    return RemoteRef(rows[0]) if rows.shape == (1, stripe.columns.stop - stripe.columns.start) else rows
