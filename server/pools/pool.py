"""The interface of worker pools, which compute blocks, and the serial pool."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import Any, Protocol, overload

from torch import Tensor

from fedgen.basics.leaves import RemoteRef, with_leaves
from fedgen.clients.worker import HEAP, compute_task
from fedgen.errors import FedgenError
from fedgen.errors import StopRequested as StopRequested
from fedgen.federation import Federation
from fedgen.machine import linux
from fedgen.machine.device import OutOfMemory
from fedgen.machine.ray_task import task_resources
from fedgen.parameters import canonical
from fedgen.tracking.usage import ClusterUsage, WorkerUsage

OnEvent = Callable[..., None]
"""Called with (event, reason), and further details of the event by name."""


class WorkLost(FedgenError):
    """Results of a round were lost with a machine, so the round must be re-run."""


class TaskFailed(FedgenError):
    """No worker could compute a task that the run cannot do without, such as an evaluation."""


@dataclass(frozen=True)
class BlockFailure:
    """Stands in for a result that no worker could compute."""

    reason: str


@dataclass(frozen=True)
class Node:
    """A node of a cluster with its running workers. memory_bytes excludes its object store."""

    id: str
    address: str
    workers: int
    memory_bytes: int
    store_bytes: int

    @classmethod
    def of(cls, entry: Mapping[str, Any], workers: int) -> Node:
        memory, store = (int(entry["Resources"].get(name, 0)) for name in ("memory", "object_store_memory"))
        return cls(entry["NodeID"], entry["NodeManagerAddress"], workers, memory, store)


class Pool(Protocol):
    """Runs pure tasks on workers that hold the federation. Results do not depend on their number or on failures."""

    @property
    def nodes(self) -> Sequence[str]:
        """The node of each worker, grouped by node; empty if tasks run in this process."""
        ...

    @property
    def remote(self) -> bool:
        """Whether the workers share no memory with this process, so that tensors should stay with them."""
        ...

    def map[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        keep: int = 0,
    ) -> Iterator[Result | BlockFailure]:
        """Yield task(federation, shared, item) for every item, in order.

        The iterator is lazy and keeps no result that it has yielded. An item that no worker can compute yields a
        `BlockFailure`.

        Args:
            task: A pure function.
            items: Frozen dataclasses, dicts, tuples or plain values. `TaskItems` name their preferred nodes. Items
                may contain `Remote` tensors, and handles from earlier results.
            shared: The input common to all items. Each tensor is sent once, and not at all if it was in the last call.
            keep: The maximum number of `RemoteRef` values in a result. They stay with the workers, and the
                result has handles.
        """
        ...

    def fetch[Kept](self, ref: RemoteRef[Kept]) -> Kept:
        """Copy a value that stayed with the workers into this process."""
        ...

    def close(self) -> None: ...


@dataclass(frozen=True)
class PoolWrapper(Pool):
    """A pool that forwards everything except `map` to another pool."""

    pool: Pool

    @property
    def nodes(self) -> Sequence[str]:
        return self.pool.nodes

    @property
    def remote(self) -> bool:
        return self.pool.remote

    def fetch[Kept](self, ref: RemoteRef[Kept]) -> Kept:
        return self.pool.fetch(ref)

    def close(self) -> None:
        self.pool.close()


class Interrupt:
    """A stop request, set by a signal handler and checked between blocks. `listen` reinstalls the handlers."""

    def __init__(self) -> None:
        self.requested = False
        self.listen: Callable[[], None] = lambda: None
        self._postponed_until = -inf

    @property
    def is_due(self) -> bool:
        return self.requested and monotonic() >= self._postponed_until

    def check(self) -> None:
        if self.is_due:
            raise StopRequested("stopped by a signal")

    @contextmanager
    def postpone(self, limit_s: float = inf) -> Iterator[None]:
        """Defer stop requests during a `with` block that may use the pool, such as a commit or a checkpoint."""
        before = self._postponed_until
        self._postponed_until = max(before, monotonic() + limit_s)
        try:
            yield
        finally:
            self._postponed_until = before


class Usage:
    """The time that workers spend computing, waiting for an item's transfers, and waiting for an item.

    Attributes:
        dispatch_s: The CPU time in which the coordinator has sent items to Ray workers and received their results.
    """

    def __init__(self) -> None:
        self.dispatch_s = 0.0
        self._computing_s = self._busy_s = 0.0
        self._busy_share = 0.0
        self._since = monotonic()
        self._workers: dict[str, list[float]] = defaultdict(lambda: [0.0, 0])
        self._outside_s: dict[str, float] = defaultdict(float)
        self._counted_s = 0.0

    def totals(self) -> ClusterUsage:
        """Return the totals so far. Any thread may call it."""
        workers = {name: WorkerUsage(busy_s, int(size)) for name, (busy_s, size) in self._workers.copy().items()}
        return ClusterUsage(workers, dict(self._outside_s))

    @contextmanager
    def outside_rounds(self, activity: str) -> Iterator[None]:
        """Count the time of the block for this activity, except for what is counted inside it."""
        began, before_s = monotonic(), self._counted_s
        try:
            yield
        finally:
            self.record_time(activity, monotonic() - began - (self._counted_s - before_s))

    def record_time(self, activity: str, seconds: float) -> None:
        """Count the seconds of an activity outside rounds."""
        self._outside_s[activity] += max(0.0, seconds)
        self._counted_s += max(0.0, seconds)

    def busy(self, share: float) -> None:
        """Record that, from now on, this fraction of the workers has an item."""
        now = monotonic()
        self._busy_s += self._busy_share * (now - self._since)
        self._busy_share = share
        self._since = now

    def record_compute(self, seconds: float, workers: int) -> None:
        """Record that one of `workers` workers has computed for `seconds`."""
        self._computing_s += seconds / max(1, workers)

    def record_worker(self, name: str, busy_s: float, size_bytes: int) -> None:
        """Add to the totals of a Ray worker."""
        totals = self._workers[name]
        totals[0] += busy_s
        totals[1] += size_bytes

    def record_rank(self, name: str, computing_s: float, transfer_s: float, size_bytes: int, ranks: int) -> None:
        """Record the part that one of `ranks` ranks of a group has had in a command."""
        self._busy_s += (computing_s + transfer_s) / ranks
        self.record_compute(computing_s, ranks)
        self.record_worker(name, computing_s, size_bytes)

    def reset_worker_times(self) -> None:
        """Forget the time that workers have spent since the last call of `split`."""
        self._computing_s = 0.0
        self._busy_s = 0.0

    def split(self, seconds: float) -> dict[str, float]:
        """Split the `seconds` since the last call by activity. The result is empty if no worker had an item."""
        busy_s = min(self._busy_s, seconds)
        computing_s = min(self._computing_s, busy_s)
        self.reset_worker_times()
        parts = {"computing": computing_s, "transfer": busy_s - computing_s, "waiting": seconds - busy_s}
        return {name: round(part, 6) for name, part in parts.items()} if busy_s else {}


class SerialPool:
    """Runs tasks in this process; a task that kills the process ends the run.

    If the GPU runs out of memory, `free_gpu` is tried first. It returns whether it has freed any.
    """

    nodes: Sequence[str] = ()
    remote = False

    def __init__(
        self,
        federation: Federation,
        interrupt: Interrupt,
        on_event: OnEvent = lambda event, reason, **details: None,
        free_gpu: Callable[[], bool] = lambda: False,
    ) -> None:
        self._federation, self._interrupt, self._on_event = federation, interrupt, on_event
        self._free_gpu = free_gpu

    def map[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        keep: int = 0,
    ) -> Iterator[Result | BlockFailure]:
        shared = with_leaves(shared, Tensor, canonical)
        for item in items:
            self._interrupt.check()
            yield self._compute_item(task, shared, item)
            HEAP.trim()

    def _compute_item[Shared, Item, Result](
        self, task: Callable[[Federation, Shared, Item], Result], shared: Shared, item: Item
    ) -> Result:
        while True:
            try:
                return compute_task(task, self._federation, shared, item)
            except OutOfMemory as error:
                error.release_tensors()
                if self._free_gpu():
                    continue
                reason = self._federation.learner.trainer.make_room(error)
            self._on_event("memory", reason)

    def fetch[Kept](self, ref: RemoteRef[Kept]) -> Kept:
        return ref.value

    def close(self) -> None:
        pass


@dataclass
class Share:
    """This process's CPU cores for workers (None for all), and its `rank` among the `runs` that share a cluster."""

    cores: int | None = None
    rank: int = 0
    runs: int = 1


SHARE = Share()
"""The current share. A study lowers it while several runs execute concurrently."""


def cores() -> int:
    """Return the CPU cores that this process may use: in a Ray task, at most those that Ray has reserved for it."""
    task = task_resources()
    return linux.cores() if task is None else min(task.cpus, linux.cores())


def default_workers() -> int:
    """Return one worker per CPU core of the share."""
    return SHARE.cores or cores()


FindPrefetches = Callable[[Any], Iterable[tuple[RemoteRef[Any], str]]]


class TaskItems[LazyItem](Sequence[LazyItem]):
    """The `count` items of a call, which `make` builds from their number at each access.

    Attributes:
        nodes: The preferred node of each item, one of `Pool.nodes` or ""; empty if any node will do.
        sizes: The number of clients in each item, for the progress display; empty for other items.
        find_prefetches: Gives (remote value, node that will read it) for a result, which is then sent there at once.
        aggregate: Gives the remote stripe[c] of an aggregate in a result, if it has one; the items are in column order.
    """

    aggregate: Callable[[Any], RemoteRef[Tensor] | None] | None = None

    def __init__(
        self,
        count: int,
        make: Callable[[int], LazyItem],
        nodes: Sequence[str] = (),
        sizes: Sequence[int] = (),
        find_prefetches: FindPrefetches | None = None,
    ) -> None:
        self.find_prefetches = find_prefetches
        self._count, self._make = count, make
        self.nodes, self.sizes = nodes, sizes

    @classmethod
    def of(cls, items: Sequence[LazyItem], nodes: Sequence[str]) -> TaskItems[LazyItem]:
        return cls(len(items), items.__getitem__, nodes)

    @classmethod
    def of_blocks(
        cls, blocks: Sequence[Tensor], make: Callable[[Tensor], LazyItem], nodes: Sequence[str] = ()
    ) -> TaskItems[LazyItem]:
        return cls(len(blocks), lambda number: make(blocks[number]), nodes, [len(block) for block in blocks])

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, number: int) -> LazyItem: ...
    @overload
    def __getitem__(self, number: slice) -> list[LazyItem]: ...
    def __getitem__(self, number: int | slice) -> LazyItem | list[LazyItem]:
        chosen = range(self._count)[number]
        return self._make(chosen) if isinstance(chosen, int) else [*map(self._make, chosen)]


def results_or_raise[Result](results: Iterable[Result | BlockFailure], what: str) -> list[Result]:
    """Collect all results of a call, or raise a `TaskFailed` that begins with `what` if an item failed."""
    whole = []
    for result in results:
        if isinstance(result, BlockFailure):
            raise TaskFailed(f"{what}: {result.reason}")
        whole.append(result)
    return whole
