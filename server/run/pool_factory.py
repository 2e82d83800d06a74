"""Starts the pool that computes the blocks of a run: this process, local processes, Ray workers or sites."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from fedgen.basics.debugging import is_debugging
from fedgen.clients.readers import add_readers
from fedgen.federation import Federation
from fedgen.server.formatting import format_count
from fedgen.server.pools.pool import Interrupt, Node, Pool, SerialPool, Usage, default_workers
from fedgen.server.pools.project.snapshot import snapshot_for
from fedgen.server.run.backend import Backend, spare_cores
from fedgen.server.run.deployment import Deployment
from fedgen.server.run.notes.utilisation import idle_note, stripe_note
from fedgen.server.run.observers import Observers
from fedgen.tracking.record import Event

LogEvent = Callable[..., None]
"""Logs and shows an event, given its kind and its text."""


@dataclass(kw_only=True)
class PoolFactory:
    """Starts the pool of a run, and records what it has learnt about the cluster.

    Attributes:
        call_at_end: Registers a function that is called when the run ends.
        nodes: The nodes of a cluster that the run has joined.
        has_all_workers: Whether these nodes have started all workers that the run asks for.
        free_bytes: The memory that the workers have for client state, or None if the coordinator keeps that state.
        note_lost_files: Warns of the new files that the user's code has written where a node will lose them.
        free_gpu: Moves client state from this process's GPU to the host, and returns whether there was any.
    """

    federation: Federation
    deployment: Deployment
    folder: Path
    search_path: tuple[str, ...]
    observers: Observers
    interrupt: Interrupt
    usage: Usage
    call_at_end: Callable[[Callable[[], None]], object]
    nodes: list[Node] = field(default_factory=list)
    has_all_workers: bool = True
    free_bytes: int | None = None
    note_lost_files: Callable[[], None] = lambda: None
    free_gpu: Callable[[], bool] = lambda: False

    def start(self, backend: Backend, log_event: LogEvent) -> Pool:
        """Connect to the sites of a cross-silo run, or else start the pool of this backend."""
        sites = self.deployment.connect(self.federation, self.interrupt, log_event, self.folder, self.observers.doing)
        if sites is not None:
            return sites
        if backend.name == "ray":
            return self._start_ray_workers(log_event)
        if not is_debugging():
            self._add_readers(backend)
        if backend.name == "processes":
            return self._start_processes(backend, log_event)
        return SerialPool(self.federation, self.interrupt, log_event, self.free_gpu)

    def _start_processes(self, backend: Backend, log_event: LogEvent) -> Pool:
        from fedgen.server.pools.local.process_pool import ProcessPool

        workers = self.federation.experiment.runtime.workers
        if workers != "auto":
            self._note_idle_workers(workers, log_event)

        def count_workers() -> int:
            return default_workers() if workers == "auto" else workers

        return ProcessPool(
            self.federation, count_workers, self.interrupt, self.search_path, log_event, backend.sparing, self.usage
        )

    def _start_ray_workers(self, log_event: LogEvent) -> Pool:
        from fedgen.server.pools.on_ray.ray_group import RayGroup
        from fedgen.server.pools.on_ray.ray_pool import RayPool

        runtime = self.federation.experiment.runtime
        if runtime.workers == "auto":
            self.observers.doing("starting Ray workers")
        else:
            self.observers.doing(f"starting {format_count(runtime.workers, 'Ray worker')}")
        self.federation.learner.model.release()  # the workers load their own weights
        pool_class = RayGroup if runtime.is_collective else RayPool
        pool = pool_class(self.federation, runtime.workers, self.interrupt, self.search_path, log_event, self.usage)
        self.nodes = pool.cluster
        self.note_lost_files = pool.note_lost_files
        self.free_bytes = pool.room_bytes(self.nodes)
        running, wanted = pool.workers
        self.has_all_workers = running == wanted
        self.observers.event(Event("workers", details={"running": running, "wanted": wanted}))  # shown, but not logged
        self._note_idle_workers(wanted, log_event)
        return pool

    def _add_readers(self, backend: Backend) -> None:
        """Give this process and its forks the processes that read samples ahead, until the run ends."""
        experiment = self.federation.experiment
        unneeded = [experiment.model.name]
        take_snapshot = partial(snapshot_for, experiment, self.search_path, is_remote=False, known=unneeded)
        add_readers(self.federation, spare_cores(self.federation, backend), take_snapshot)
        self.call_at_end(self.federation.readers.close)

    def _note_idle_workers(self, workers: int, log_event: LogEvent) -> None:
        """Log a note if a round has too few blocks, or an update too few stripes, for so many workers."""
        for note in (idle_note(self.federation, workers), stripe_note(self.federation, workers)):
            if note:
                log_event("note", note)
