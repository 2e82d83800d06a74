"""The three ways in which large tensors move between workers: broadcasting, summing and transposing."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import ClassVar

from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.basics.tree_sum import Subtree
from fedgen.clients.groups import StripeSums, Summation, add_on_node, add_stripe
from fedgen.federation import Federation
from fedgen.rows import SLICE
from fedgen.server.pools.placement import round_robin, stripe_width
from fedgen.server.pools.pool import BlockFailure, Pool, TaskItems, results_or_raise
from fedgen.server.pools.sliced_rows import SlicedRows

NodeSums = Mapping[str, dict[Subtree, RemoteRef[Tensor] | None]]
"""Node -> the sums [k, d] of the subtrees that it holds."""

Chunks = tuple[tuple[RemoteRef[Tensor], ...], ...]
"""chunks[i][plan] holds the rows of a plan, and of these the i-th `Transport.chunk_width` columns."""


@dataclass(frozen=True)
class Transport:
    """Moves tensors by tasks of any pool. A subclass may use other means, but must give the same bits.

    Attributes:
        keeps_on_device: Whether rows and sums stay in the memory of the device that computed them. Otherwise they
            move to the host.
    """

    pool: Pool
    keeps_on_device: ClassVar[bool] = False

    def broadcast[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        plans: Sequence[Item],
        shared: Shared,
        max_references: int,
    ) -> Iterator[Result | BlockFailure]:
        """Give `shared` to all workers, and run the task on every plan, as `Pool.map` does."""
        return self.pool.map(task, plans, shared, max_references)

    def leaves_sum_on_node(self, size: int) -> bool:
        """Return whether sums of `size` columns stay with the workers for `sum`, or are small enough to return."""
        return self.pool.remote and size > SLICE

    def sum(self, sums: NodeSums, summation: Summation, what: str) -> StripeSums:
        """Complete the reduction tree. If that fails, raise a FedgenError that begins with `what`."""
        pool = self.pool
        summation = replace(summation, width=stripe_width(summation.size, SLICE, [*set(pool.nodes)]))
        stripes = len(summation.stripes)
        on_nodes = TaskItems.of(list(sums.values()), list(sums))
        by_node = results_or_raise(pool.map(add_on_node, on_nodes, summation, stripes), what)
        for of_node in sums.values():
            of_node.clear()  # frees them on the nodes
        by_stripe = TaskItems.of(list(zip(*by_node, strict=True)), round_robin(stripes, pool.nodes))
        by_stripe.aggregate = itemgetter(0)
        results = results_or_raise(pool.map(add_stripe, by_stripe, summation, keep=1), what)
        return StripeSums.joined([StripeSums(pool.fetch(aggregate), honest) for aggregate, honest in results])

    def chunk_width(self, size: int, slice_width: int) -> int:
        """Return the columns of the chunks into which a task must cut rows of `size` columns for `transpose`."""
        return stripe_width(size, slice_width, self.pool.nodes)

    def transpose(self, chunks: Chunks, size: int, slice_width: int, chunk_width: int) -> SlicedRows:
        """Turn the rows that the workers have computed into stripes of columns. The rows keep their order."""
        return SlicedRows(self.pool, chunks, size, slice_width, chunk_width)
