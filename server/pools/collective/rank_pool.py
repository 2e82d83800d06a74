"""The pool and the transport of a loop that runs on every rank of a group.

All ranks make the same calls. Each computes its own items and receives all results, so shared inputs never move.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from time import monotonic
from typing import Any, ClassVar, NamedTuple, cast
from weakref import finalize

import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef, extract_leaves, with_leaves
from fedgen.basics.run_once import Collect, running_once_by
from fedgen.basics.tree_sum import Subtree, TreeSum
from fedgen.clients.groups import StripeSums, Summation
from fedgen.clients.remote_tensors import portable
from fedgen.clients.worker import Worker
from fedgen.custom.tracebacks import sendable
from fedgen.federation import Federation
from fedgen.machine.device import OutOfMemory, has_lost_gpu
from fedgen.machine.gpu_notes import add_gpu_note
from fedgen.machine.random_generator import shared_secret
from fedgen.machine_faults import MachineFault, check_machine
from fedgen.parameters import canonical
from fedgen.rows import chunk_gram, columns_of
from fedgen.server.pools.collective.rank_link import RankLink
from fedgen.server.pools.pool import Interrupt, StopRequested, TaskItems
from fedgen.server.pools.sliced_rows import Reorder, SliceComputation, SlicedRows, Stripe, compute_slices
from fedgen.server.pools.transport import Chunks, NodeSums, Transport
from fedgen.server.pools.worker_output import RECORDER


class RankValueKey(NamedTuple):
    """The handle of a value in the memory of one rank."""

    rank: int
    number: int


class UpdatesWanted:
    """Rank 0's request for all updates, during work that it runs alone."""


class RankPool:
    """The `Pool` of one rank, whose nodes are the ranks.

    Attributes:
        computing_s: The time spent on this rank's own items in this command.
        lendable: The number of handles so far that a task of another rank may need. While it is 0, no rank asks.
        collects_on_first: Whether only rank 0 receives the rows that are collected.
        progress: The finished share of its items in the current call, the call's clients, and its items.
    """

    remote = True

    def __init__(self, worker: Worker, link: RankLink, interrupt: Interrupt) -> None:
        self.link, self.nodes = link, [*map(str, range(link.size))]
        self.federation = worker.federation
        self.computing_s = 0.0
        self.progress = 0.0, 0, 0
        self._worker, self._interrupt = worker, interrupt
        self._values: dict[int, Any] = {}
        self._numbers = count()
        self._agreed_numbers = count(-1, -1)
        self.lendable = 0
        self.collects_on_first = False

    def begin_command(self, number: int) -> None:
        """Reset the counters. After an error, those on which the ranks must agree may have differed."""
        self.computing_s, self.progress = 0.0, (0.0, 0, 0)
        self._agreed_numbers = count(-(number << 32) - 1, -1)

    def map[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        keep: int = 0,
    ) -> Iterator[Result]:
        link, placed = self.link, items if isinstance(items, TaskItems) else TaskItems.of(items, ())
        ranks = [int(node or number % link.size) for number, node in enumerate(placed.nodes or [""] * len(items))]
        own = [items[number] for number, rank in enumerate(ranks) if rank == link.rank]
        inputs, own = self.localise((shared if own else None, own))
        numbers: list[int] = []

        def compute() -> list[Result]:
            common: Any = with_leaves(inputs, Tensor, canonical)
            results = []
            for done, item in enumerate(own):
                self.progress = done / len(own), sum(placed.sizes), len(items)
                self._interrupt.check()
                results.append(self._run(task, common, item))
            self.progress = 1.0, sum(placed.sizes), len(items)
            return with_leaves(results, RemoteRef, keep_here) if keep else results

        def keep_here(ref: RemoteRef[Any]) -> RemoteRef[RankValueKey]:
            numbers.append(next(self._numbers))
            self._values[numbers[-1]] = ref.value
            return RemoteRef(RankValueKey(link.rank, numbers[-1]), str(link.rank))

        try:
            replies = self.gather_own(f"map {ranks} {placed.sizes}", lambda: (compute(), len(numbers)))
        except BaseException:
            for number in numbers:
                del self._values[number]
            raise
        self.lendable += sum(count for _, count in replies)
        for ref in extract_leaves(replies[link.rank][0], RemoteRef)[1] if numbers else ():
            self._free_with(ref)
        by_rank = [iter(results) for results, _ in replies]
        return iter([next(by_rank[rank]) for rank in ranks])

    def _run[Shared, Item, Result](
        self, task: Callable[[Federation, Shared, Item], Result], shared: Shared, item: Item
    ) -> Result:
        while True:
            try:
                return self._worker.run(task, shared, item)
            except OutOfMemory as error:
                add_gpu_note(self.federation.learner.trainer.make_room(error))

    def _free_with(self, ref: RemoteRef[RankValueKey]) -> RemoteRef[RankValueKey]:
        """Free a value when its owner drops the handle. The other ranks run the same code, and need it no longer."""
        finalize(ref, self._values.pop, ref.value.number, None).atexit = False
        return ref

    def on_own[Result](self, work: Callable[[], Result]) -> Result:
        """Do work that differs between the ranks, and must therefore not draw from their shared secret."""
        began = monotonic()
        try:
            with shared_secret(None), running_once_by(None), RECORDER.unmuted():
                return work()
        except Exception as error:
            check_machine(error)
            raise
        finally:
            self.computing_s += monotonic() - began

    def gather_own[Result](self, step: str, work: Callable[[], Result]) -> list[Result]:
        """Return the results of all ranks' `work`, or raise the first error on all of them, so that all handle it."""
        own: Result | Exception
        try:
            own = self.on_own(work)
        except Exception as error:
            if isinstance(error, StopRequested | MachineFault) or has_lost_gpu(error):
                self.link.fail(error)
            own = sendable(error)
        results: list[Any] = self.link.gather(step, own)
        for result in results:
            if isinstance(result, Exception):
                raise result
        return results

    def run_once[Result](self, work: Callable[[Collect], Result], collect: Collect) -> Result:
        """Implement `fedgen.basics.run_once.run_once`: rank 0 works, and the others send their stripes if it asks."""

        def ask_and_collect() -> Tensor:
            self.link.gather("once", UpdatesWanted())
            return self._collect_on_first(collect)

        if self.link.rank == 0:
            return self.gather_own("once", lambda: work(ask_and_collect))[0]
        while True:
            messages: list[Any] = self.gather_own("once", lambda: None)
            if not isinstance(messages[0], UpdatesWanted):
                return cast(Result, messages[0])
            self.on_own(lambda: self._collect_on_first(collect))

    def _collect_on_first(self, collect: Collect) -> Tensor:
        self.collects_on_first = True
        try:
            return collect()
        except Exception as error:  # which the work on rank 0 must not catch, as the others would not follow
            self.link.fail(sendable(error))
        finally:
            self.collects_on_first = False

    def hold[Kept](self, value: Kept, rank: int) -> RemoteRef[Kept]:
        """Keep the `value` that `rank` passes, and return its handle on all ranks."""
        self.lendable += 1
        return self.hold_for_owner(value, rank)

    def hold_for_owner[Kept](self, value: Kept, rank: int) -> RemoteRef[Kept]:
        """Keep a value like `hold`, for tasks on that rank only."""
        number = next(self._agreed_numbers)
        ref: RemoteRef[Any] = RemoteRef(RankValueKey(rank, number), str(rank))
        if rank == self.link.rank:
            self._values[number] = value
            self._free_with(ref)
        return ref

    def take(self, handles: Sequence[RemoteRef[Any]]) -> list[Any]:
        """Withdraw remote values that no task will need, and return those of this rank."""
        self.lendable -= len(handles)
        return [self._values.pop(ref.value.number) for ref in handles if ref.value.rank == self.link.rank]

    def value_of[Kept](self, ref: RemoteRef[Kept]) -> Kept:
        """Return a value that this rank holds."""
        key: Any = ref.value
        value: Kept = self._values[key.number]
        return value

    def localise[Record](self, record: Record) -> Record:
        """Put values in the place of a record's handles, as `Worker.run` needs them. Their owners send the others'."""
        record, link = portable(record), self.link
        borrowed: dict[RankValueKey, Any] = {}
        if self.lendable:
            needed = sorted({tuple(key) for key in extract_leaves(record, RankValueKey)[1] if key.rank != link.rank})
            requests = link.gather("borrow", needed)
            lent: dict[int, dict[RankValueKey, Any]] = defaultdict(dict)
            for reader, keys in enumerate(requests):
                for rank, number in keys:
                    if rank == link.rank:
                        lent[reader][RankValueKey(rank, number)] = self._values[number]
            for values in link.swap("lend", lent) if any(requests) else ():
                borrowed |= values
        return with_leaves(
            record, RankValueKey, lambda key: borrowed[key] if key in borrowed else self._values[key.number]
        )

    def fetch[Kept](self, ref: RemoteRef[Kept]) -> Kept:
        key: Any = ref.value
        own: Any = self.value_of(ref) if key.rank == self.link.rank else None
        values: list[Kept] = self.link.gather(f"fetch {key}", own)
        return values[int(key.rank)]

    def close(self) -> None:
        self._values.clear()


@dataclass(frozen=True)
class RankRows(SlicedRows):
    """Rows of which rank r holds stripe r. Every rank gets each result."""

    pool: RankPool

    @property
    def chunk_width(self) -> int:
        return self.size

    def gram(self) -> Tensor:
        """Only rank 0 receives the matrices of all slices, which it adds in their order."""
        link = self.pool.link
        stripes = link.swap("gram", {0: self.pool.on_own(lambda: self._reduce(chunk_gram))})
        total = torch.stack([gram for stripe in stripes for gram in stripe]).sum(0) if stripes else torch.empty(0)
        return link.gather("gram sum", total)[0]

    def collect(self) -> Tensor:
        def joined() -> list[Tensor]:
            chunks = self._reduce(Tensor.contiguous)
            return [torch.cat(chunks, dim=1)] if chunks else []

        if self.pool.collects_on_first:
            stripes = self.pool.link.swap("collect", {0: self._reduce(Tensor.contiguous)})
            return torch.cat([chunk for stripe in stripes for chunk in stripe], dim=1) if stripes else torch.empty(0)
        return torch.cat([part for stripe in self.pool.gather_own("collect", joined) for part in stripe], dim=1)

    def each(self, function: Callable[[Tensor], Tensor]) -> Iterator[Tensor]:
        return (result for stripe in self.pool.gather_own("each", lambda: self._reduce(function)) for result in stripe)

    def _reduce(self, last: Callable[[Tensor], Tensor]) -> list[Tensor]:
        pool, rank = self.pool, self.pool.link.rank
        if rank >= len(self.chunks_by_stripe):
            return []
        chunks = tuple(RemoteRef(pool.value_of(ref)) for ref in self.chunks_by_stripe[rank])
        stripe = Stripe(columns_of(self.size, self.stripe)[rank], chunks)
        return compute_slices(pool.federation, SliceComputation(last, self.functions, self.slice), stripe)


@dataclass(frozen=True)
class CollectiveTransport(Transport):
    """Sums and transposes with one all-to-all. An all-reduce would add in an order that depends on the ranks.

    `pool` is `ranks`, or a loop's wrapper of it.
    """

    ranks: RankPool
    keeps_on_device: ClassVar[bool] = True

    def leaves_sum_on_node(self, size: int) -> bool:
        return True

    def sum(self, sums: NodeSums, summation: Summation, what: str) -> StripeSums:
        pool, link = self.ranks, self.ranks.link
        handles = {subtree: ref for of_node in sums.values() for subtree, ref in of_node.items() if ref is not None}
        own = [subtree for subtree, ref in handles.items() if ref.node == str(link.rank)]
        tree = TreeSum(summation.blocks)
        for subtree, total in zip(own, pool.take([*handles.values()]), strict=True):
            tree.add(subtree, total)
        partial = {subtree: total for subtree, total in tree.partial_sums.items() if total is not None}
        width = -(-summation.size // link.size)
        stripe, labels = link.transpose("sum", [*partial.values()], summation.size, width, [*map(tuple, partial)])
        subtrees = [Subtree(*subtree) for _, of_rank in labels for subtree in of_rank]
        tree = TreeSum(summation.blocks)
        tree.add_stacked(subtrees, stripe.unflatten(0, (len(subtrees), len(stripe) // len(subtrees))))
        root = tree.total()
        assert root is not None
        return StripeSums.joined(link.gather("sums", StripeSums.of(root, summation.weight)))

    def chunk_width(self, size: int, slice_width: int) -> int:
        return size

    def transpose(self, chunks: Chunks, size: int, slice_width: int, chunk_width: int) -> SlicedRows:
        pool, link = self.ranks, self.ranks.link
        (handles,) = chunks
        tables = pool.take(handles)
        width = slice_width * -(-len(columns_of(size, slice_width)) // link.size)
        stripe, labels = link.transpose("transpose", tables, size, width, [*map(len, tables)])
        stripes = range(len(columns_of(size, width)))
        rows = RankRows(pool, tuple((pool.hold_for_owner(stripe, rank),) for rank in stripes), size, slice_width, width)
        # The rows arrive in the order of their ranks.
        by_rank = sorted(range(len(handles)), key=lambda plan: int(handles[plan].node))
        lengths = [length for _, of_rank in labels for length in of_rank]
        plans = torch.tensor(by_rank).repeat_interleave(torch.tensor(lengths))
        return rows if by_rank == sorted(by_rank) else rows.map(Reorder(plans.argsort(stable=True)))
