"""Supervision of Ray workers: starting them, replacing dead or stuck ones, and following the cluster's size.

Ray's own restarts might wait forever for a CPU. A block fails once ten workers have died while computing it alone.
"""

import os
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from time import monotonic
from typing import Literal

from fedgen.basics.notes import Note, Topic
from fedgen.clients.readers import sources_of
from fedgen.clients.worker import WorkerStartup, introduction
from fedgen.custom.objects import leaving_objects_out
from fedgen.errors import GPU_ASSERTION, FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.lazy_samples import reads_on_demand
from fedgen.machine.device import GpuLost, OutOfMemory, chosen_gpu, device_of, gpus
from fedgen.machine.ray_task import task_resources
from fedgen.machine_faults import MachineFault
from fedgen.server.formatting import format_count
from fedgen.server.pools.on_ray.ray_broadcast import Ref, SharedInput, Token
from fedgen.server.pools.on_ray.ray_cluster import connect
from fedgen.server.pools.on_ray.ray_workers import (
    SLOW_START,
    Machines,
    WorkerPlaces,
    address_of,
    disconnect,
    end_idle_workers,
    failed_node,
    has_process,
    in_short,
    keep_worker,
    put_objects,
    take_idle_worker,
    workers_per_gpu,
)
from fedgen.server.pools.pool import (
    SHARE,
    BlockFailure,
    Interrupt,
    Node,
    OnEvent,
    default_workers,
)
from fedgen.server.pools.project.notes import lost_files_warning, sending_notes
from fedgen.server.pools.worker_output import Warned, show_output
from fedgen.server.pools.worker_records import DEATHS, SHARED_DATA_BYTES, MapJob, can_ship, setup_of, with_shipped_data
from fedgen.settings.experiment import Experiment


@dataclass(eq=False)
class SentBlock:
    """A block that was sent to a worker, with the handles of its result and of the values that stay there."""

    job: MapJob[SharedInput]
    number: int
    ref: Ref
    kept: list[Ref]


@dataclass(eq=False)
class WorkerSlot:
    """The coordinator's record of one worker. It gets blocks after its startup, and computes the oldest first.

    Attributes:
        failed: The number of earlier workers in this slot that did not start.
        since: The time of its start, of its last answer, or when it was last seen to compute.
        pulse: The handle of a pending request for its CPU time.
        output: The handle of a pending request for what it has printed.
        worked_s, checked: The CPU time that it last reported, and when.
        node: The id of its node, from its first answer.
        address: The IP address of its node, from its second answer.
        shared: The shared tensors that were announced to it.
        loss: What happened to it, if it was replaced as a member of a group.
    """

    actor: Ref
    startup: Ref
    failed: int = 0
    name: str = ""
    running: deque[SentBlock] = field(default_factory=deque)
    since: float = field(default_factory=monotonic)
    pulse: Ref = None
    output: Ref = None
    worked_s: float = 0.0
    checked: float = field(default_factory=monotonic)
    node: str = ""
    address: str = ""
    shared: set[Token] = field(default_factory=set)
    loss: str = ""

    @property
    def greeted(self) -> bool:
        return self.startup is None


SUPERVISE_S = 1.0
"""Time between two checks of the workers and of the cluster's size."""

PATIENCE_S = 20.0
"""Time after which missing workers are reported."""

WORKER_TIMEOUT_S = 300.0
"""The limit that `runtime.worker_timeout_s = "auto"` sets, unless the cluster is busy."""

BUSY_S = 5.0
"""Time after which a run says that it waits for a cluster that was busy at its start."""

WAITING = "waiting for the cluster"
"""The beginning of that message."""

OUTPUT_S = 2.0
"""A worker is asked for its output once its block has taken this long, and has as long to answer."""

PULSES = 4
"""The number of times that a worker's progress is checked within its time limit."""

IDLE = 0.05
"""The largest fraction of a core that Ray itself uses in an idle worker."""


class RaySupervisor:
    """The connection to Ray and the workers on it. `RayPool` adds the dispatch of blocks."""

    can_ship_data = False
    """Whether `runtime.data = "ship"` would help a node that lacks the data."""

    def __init__(
        self, experiment: Experiment, workers: int | Literal["auto"], interrupt: Interrupt, on_event: OnEvent
    ) -> None:
        runtime = experiment.runtime
        self._on_event, self._interrupt = on_event, interrupt

        # These sets keep a message from being shown twice.
        self._notes: set[str] = set()
        self._lost_files: set[str] = set()
        self._warnings: set[Warned] = set()

        self._block_timeout_s = runtime.block_timeout_s
        self._worker_timeout_s = WORKER_TIMEOUT_S if runtime.worker_timeout_s == "auto" else runtime.worker_timeout_s
        on_gpu = experiment.training.on_gpu
        self._per_gpu = workers_per_gpu(experiment)
        # Tasks that wait while they hold resources could block each other for ever.
        self._may_queue = runtime.worker_timeout_s == "auto" and task_resources(on_gpu) is None
        self._report_wait_at = inf

        # The number of workers matters to `connect` if it has to start Ray on this machine.
        gpu = chosen_gpu(experiment.training.device)
        if workers != "auto":
            self._local_workers = workers
        elif on_gpu:
            self._local_workers = max(1, (gpus() if gpu is None else 1) * self._per_gpu)
        else:
            self._local_workers = default_workers()
        self._connection = connect(
            runtime.address,
            self._local_workers,
            interrupt,
            gpu,
            lambda note: on_event("note", Note(note, Topic.WAITING)),
        )
        self._ray = self._connection.ray

        self._grows = workers == "auto" and not self._connection.own
        self._can_release_workers = not runtime.is_collective
        self._slots = list[WorkerSlot]()
        self._data_of_nodes: dict[str, Ref] = {}
        self._reported_workers = 0  # the number of running workers that was last reported
        self._supervised_at = 0.0
        self._last_answer_at = monotonic()
        self._faults: list[str] = []  # why nodes are avoided

    def _prepare(self, experiment: Experiment, federation: Federation | None, search_path: tuple[str, ...]) -> None:
        """Determine the resources and the setup of workers. The caller closes the connection if this raises."""
        if self._connection.note:
            self._on_event("joined", self._connection.note)
        is_local = self._connection.own
        if is_local and self._per_gpu and not self._ray.cluster_resources().get("GPU"):
            device_of(experiment.training.device)  # says why there is none
        if not is_local and ":" in experiment.training.device:
            raise SettingError(
                f'training.device = "{experiment.training.device}": Ray assigns the GPUs of a cluster; set '
                'training.device = "cuda", and limit those of a node with CUDA_VISIBLE_DEVICES when you start it'
            )
        self._room = WorkerPlaces.of(self._ray, experiment, is_local)
        self._threads = experiment.training.threads
        self._reads = federation is not None and bool(sources_of(federation))
        if self._reads and (readers := experiment.runtime.loader_workers) != "auto":
            self._room = self._room.with_readers(readers, None if self._grows else self._local_workers)
        # The setup includes the hash of the data, which the introduction measures.
        self._machines = Machines({} if federation is None else introduction(federation), self._on_event)
        if federation is None:
            setup = replace(setup_of(experiment, search_path, is_local), is_trial=True)
            self._shares_data = False
        else:
            setup = setup_of(experiment, search_path, is_local, federation.probe, federation.synthetic)
            setup = with_shipped_data(setup, federation, is_local)
            is_large = federation.data.dataset_bytes >= SHARED_DATA_BYTES or reads_on_demand(federation.data.x)
            self._shares_data = is_large and setup.data is None
            self.can_ship_data = setup.data is None and can_ship(federation.data)
        self._setup, self._sent_objects = put_objects(self._ray, setup)
        for note in sending_notes(self._setup.project):
            self._note_once(note)

    def _note_once(self, note: str) -> None:
        if note and note not in self._notes:
            self._notes.add(note)
            self._on_event("note", note)

    def _places(self) -> int:
        """Return the number of workers that fit into this run's share of the cluster."""
        return (self._room.places(0) + SHARE.rank) // SHARE.runs if self._grows else self._room.places(0)

    def _start_workers(self, workers: int) -> None:
        from fedgen.server.pools.on_ray.ray_actor import PULSE, RayWorker

        limits = {"max_restarts": 0, "max_task_retries": 0, "concurrency_groups": {PULSE: 1}}
        self._actor = self._ray.remote(**limits)(RayWorker)
        with leaving_objects_out():
            self._sent_setup = self._ray.put(self._setup)
        self._slots = [self._start_worker() for _ in range(workers)]
        end_idle_workers(self._ray, but=self._room.taken if self._setup.is_trial else None)

    def _expect_workers(self, workers: int) -> None:
        """Start workers. Only another number than this is reported, and the time limit for an answer begins."""
        self._report_wait_at = monotonic() + (BUSY_S if self._room.are_taken() else PATIENCE_S)
        self._start_workers(workers)
        self._reported_workers = workers
        self._last_answer_at = monotonic()
        self._supervised_at = 0.0

    def _is_starting(self) -> bool:
        """Return whether no worker runs yet, or some are missing and that has not been reported."""
        running = self._running()
        is_shortage_unreported = running < len(self._slots) and running != self._reported_workers
        return running == 0 or is_shortage_unreported

    def _is_supervision_due(self) -> bool:
        """Return True at most once in SUPERVISE_S."""
        now = monotonic()
        if now - self._supervised_at < SUPERVISE_S:
            return False
        self._supervised_at = now
        return True

    def _start_worker(self, failed: int = 0) -> WorkerSlot:
        actor = take_idle_worker(self._room.taken) or self._actor.options(**self._room.options).remote()
        return WorkerSlot(actor, actor.locate.remote(), failed)

    @property
    def workers(self) -> tuple[int, int]:
        """The number of workers that are running, and the number that should be."""
        return self._running(), len(self._slots)

    @property
    def nodes(self) -> Sequence[str]:
        return sorted(slot.node for slot in self._slots if slot.greeted) or [""]

    def _running(self) -> int:
        return sum(slot.greeted for slot in self._slots)

    def _greet(self, slot: WorkerSlot) -> None:
        """Handle a worker's answers while it starts: its node, and its startup."""
        try:
            startup: WorkerStartup | str = self._ray.get(slot.startup)
        except self._ray.exceptions.RayError as error:
            self._retry_start(slot, error)
            return

        # The first answer is the id of the node. The worker then gets its setup, unless that node is avoided.
        if isinstance(startup, str):
            slot.node = startup
            slot.since = monotonic()
            if slot.node in self._room.avoided:
                self._dismiss(slot)
            else:
                self._send_setup(slot)
            return

        # The second answer says how the setup went. A lack of memory on a shared GPU is met with fewer workers per GPU;
        # after any other fault, the node is avoided.
        where = "this machine" if self._connection.own else f"node {startup.node}"
        if startup.out_of_memory and self._room.per_gpu > 1:
            self._make_room(OutOfMemory())
            return
        failure = startup.failure and f"a Ray worker on {where} did not start: {startup.failure}"
        if fault := failure or self._machines.compare(startup.introduction, where):
            self._fetch_output(slot)
            self._avoid(slot.node, fault)
            return

        # The worker is ready. A slot without a pending `startup` counts as greeted, and gets blocks.
        for note in startup.notes:
            self._note_once(note)
        slot.startup = None
        slot.since = monotonic()
        slot.failed = 0
        slot.address = startup.node
        slot.name = f"process {startup.pid} on {where}"

    def _send_setup(self, slot: WorkerSlot) -> None:
        slot.since = monotonic()
        if self._shares_data and slot.node not in self._data_of_nodes:
            self._data_of_nodes[slot.node] = slot.actor.load.remote(self._sent_setup, self._sent_objects)
        data = [self._data_of_nodes[slot.node]] if self._shares_data else []
        cores = self._room.cores_of_worker(slot.node, len(self._slots)) if self._reads else 0
        slot.startup = slot.actor.greet.remote(self._sent_setup, self._sent_objects, data, cores - self._threads)

    def _handle_fault(self, slot: WorkerSlot, fault: MachineFault) -> None:
        """Avoid the node of a worker that lacks something, unless that is a file which this machine lacks too."""
        if fault.file and (self._connection.own or not os.access(fault.file, os.R_OK)):
            slot.actor.excuse.remote(fault.file)
        else:
            self._avoid(slot.node, f"the Ray worker in {slot.name} cannot compute: {fault}")

    def _avoid(self, node: str, fault: str) -> None:
        """Move the blocks and workers of a node to the others. Raises FedgenError if there are none."""
        if self._connection.own:
            raise FedgenError(fault)
        fault = self._setup.project.explain(fault, self.can_ship_data)
        self._faults.append(fault)
        self._room = replace(self._room, avoided=self._room.avoided | {node})
        if not self._room.places(0):
            raise FedgenError("; ".join(["no usable node is left", *self._faults[-3:]]))
        self._on_event("node_avoided", f"the run continues without a node: {fault}")
        for slot in [slot for slot in self._slots if slot.node == node]:
            for flight in reversed(self._dismiss(slot)):
                flight.job.waiting.appendleft(flight.number)

    def _retry_start(self, slot: WorkerSlot, error: Exception) -> None:
        """Replace a worker that died while it started, at most DEATHS times."""
        self._slots.remove(slot)
        if slot.failed < DEATHS:
            self._slots.append(self._start_worker(slot.failed + 1))
            return
        tries = f"a Ray worker did not start in {DEATHS + 1} tries ({in_short(error)})"
        node = slot.node or failed_node(self._ray, error)
        if node and node not in self.nodes and not self._connection.own:
            self._avoid(node, f"on node {address_of(self._ray, node)}, {tries}")
            self._slots.append(self._start_worker())
        elif not self._slots:
            raise FedgenError(tries) from error
        else:
            self._on_event("workers", f"{tries}; the run continues with {format_count(len(self._slots), 'other')}")

    def _replace_dead(self, slot: WorkerSlot, error: Exception) -> None:
        """Resend the blocks of a worker that died or lost its GPU. The death counts against the first block."""
        cause = error if isinstance(error, GpuLost) else type(error).__name__
        self._on_event("retried", f"worker {slot.name} died ({cause}); its blocks are computed again")
        first, *others = self._dismiss(slot)
        for flight in reversed(others):
            flight.job.waiting.appendleft(flight.number)
        if GPU_ASSERTION in str(cause) and first.number in first.job.deaths:  # the block is at fault, not the GPU
            first.job.results[first.number] = BlockFailure(str(cause))
        else:
            first.job.count_death(first.number, DEATHS)

    def _make_room(self, error: OutOfMemory) -> None:
        """Replace all workers: half as many share a GPU or, if each has its own, train half as many clients at once."""
        workers = len(self._slots)
        sharing = self._room.per_gpu
        if sharing > 1:
            self._room = replace(self._room, per_gpu=sharing // 2)
            workers = max(1, workers * self._room.per_gpu // sharing)
            reason = f"a GPU has too little memory for {sharing} workers; from now on {self._room.per_gpu} share it"
        else:
            reason = self._setup.stack.halve(error)
        for slot in self._slots:
            for flight in reversed(self._end_worker(slot)):
                flight.job.waiting.appendleft(flight.number)
        self._start_workers(workers)
        self._on_event("memory", reason)

    def _dismiss(self, slot: WorkerSlot, failed: int = 0) -> list[SentBlock]:
        """End a worker and start another, which starts when a CPU is free; returns the blocks of the old one."""
        flights = self._end_worker(slot)
        self._slots[self._slots.index(slot)] = self._start_worker(failed)
        return flights

    def _end_worker(self, slot: WorkerSlot) -> list[SentBlock]:
        """End a worker; returns its blocks, whose results no longer count."""
        self._ray.kill(slot.actor)
        flights = list(slot.running)
        slot.running.clear()
        return flights

    def _check_progress(self, slot: WorkerSlot, now: float, most_s: float = inf) -> None:
        """Ask a busy worker whether it makes progress, at least every `most_s`, or read its answer."""
        if slot.pulse is None:
            limit_s = self._block_timeout_s if slot.greeted else self._worker_timeout_s
            if now - max(slot.since if slot.greeted else 0, slot.checked) > min(most_s, limit_s / PULSES):
                slot.pulse = slot.actor.worked_s.remote()
        elif self._ray.wait([slot.pulse], timeout=0)[0]:
            with suppress(self._ray.exceptions.RayError):  # it has died, which its block reports
                worked_s = self._ray.get(slot.pulse)
                if worked_s - slot.worked_s > IDLE * (now - slot.checked):
                    slot.since = now
                    if not slot.failed:  # else workers that hang in turns would never end the run
                        self._last_answer_at = now
                    for other in self._slots:  # they wait for the data that this one loads
                        if other.node == slot.node and not (other.greeted or slot.greeted):
                            other.since = now
                slot.worked_s = worked_s
            slot.pulse = None
            slot.checked = now

    def _supervise(self) -> None:
        """Give up workers that have timed out, and report a change in the number of running workers."""
        now = monotonic()
        is_queued = self._is_queued(now)
        for slot in tuple(self._slots):
            if slot.running or (slot.node and not slot.greeted):
                self._check_progress(slot, now)
            self._receive_output(slot, 0)
            if slot.running and slot.output is None and now - slot.since > OUTPUT_S:
                slot.output = slot.actor.take_output.remote()
            if slot.running and now - slot.since > self._block_timeout_s:
                self._give_up(slot)
            elif not slot.greeted and now - slot.since > self._worker_timeout_s:
                self._dismiss(slot, slot.failed + bool(slot.node))
        running = self._running()
        if running or is_queued or self._waits_for_other_runs():
            self._last_answer_at = now
        elif now - self._last_answer_at > self._worker_timeout_s:
            limit = f"runtime.worker_timeout_s = {self._worker_timeout_s:g}"
            raise FedgenError(f"no Ray worker answered within {limit}: {self._why_missing()}")
        if not is_queued and (running < len(self._slots) or running != self._reported_workers or self._grows):
            self._report_count(running, now)

    def _is_queued(self, now: float) -> bool:
        """Return whether the run waits without a limit, as other jobs hold the resources of all its workers."""
        if not self._may_queue or any(slot.node for slot in self._slots) or not self._room.are_taken():
            return False
        for slot in self._slots:
            slot.since = now
        if now > self._report_wait_at and not any(has_process(self._ray, slot.actor) for slot in self._slots):
            self._report_wait_at = inf
            self._reported_workers = 0
            reason = f"{WAITING}, whose resources are in use: {self._room.describe_resources()}"
            advice = "runtime.worker_timeout_s limits the wait"
            self._on_event("workers", Note(f"{reason}; {advice}", Topic.WAITING), running=0, wanted=len(self._slots))
        return True

    def _receive_output(self, slot: WorkerSlot, timeout_s: float) -> None:
        """Show the answer to a pending request for a worker's output, if it arrives in time."""
        if slot.output is not None and self._ray.wait([slot.output], timeout=timeout_s)[0]:
            asked, slot.output = slot.output, None
            with suppress(self._ray.exceptions.RayError):  # it has died, which its block reports
                show_output(self._ray.get(asked), self._warnings)

    def _fetch_output(self, slot: WorkerSlot) -> None:
        """Show what a worker has printed whose block gives no result."""
        self._receive_output(slot, OUTPUT_S)
        slot.output = slot.actor.take_output.remote()
        self._receive_output(slot, OUTPUT_S)

    def _why_missing(self) -> str:
        return SLOW_START if all(slot.node for slot in self._slots) else self._room.shortage()

    def _waits_for_other_runs(self) -> bool:
        """Return whether no worker has a node because the concurrent runs of a study ask for more than there is."""
        is_pending = SHARE.runs > 1 and not any(slot.node for slot in self._slots)
        return is_pending and 0 < self._room.places(0) < SHARE.runs * len(self._slots)

    def _give_up(self, slot: WorkerSlot) -> None:
        """Fail the oldest block of a worker, and send its other blocks to other workers."""
        self._fetch_output(slot)
        stuck, *others = self._dismiss(slot)
        reason = f"no answer within runtime.block_timeout_s = {self._block_timeout_s:g}"
        stuck.job.results[stuck.number] = BlockFailure(reason)
        for flight in reversed(others):
            flight.job.waiting.appendleft(flight.number)

    def _resize(self, room: int) -> None:
        """Start workers for new nodes, wait for none whose node has gone, and leave a study's new runs their share."""
        self._slots += [self._start_worker() for _ in range(room - len(self._slots))]
        spare = sorted((slot for slot in self._slots if not slot.greeted), key=lambda slot: slot.node)
        if SHARE.runs > 1 and self._can_release_workers:
            spare += [slot for slot in reversed(self._slots) if slot.greeted and not slot.running]
        for slot in spare[: len(self._slots) - room]:
            self._ray.kill(slot.actor)
            self._slots.remove(slot)

    def _report_count(self, running: int, now: float) -> None:
        """Report missing workers, at once if the cluster has no free CPU, else after PATIENCE_S; later that all run."""
        room = self._room.places(len(self._slots))
        if self._grows:
            self._resize(max(1, self._places()))
        wanted = len(self._slots)
        if running == self._reported_workers:
            return
        if running == wanted:
            self._on_event("workers", f"all {format_count(wanted, 'Ray worker')} run", running=running, wanted=wanted)
        elif running >= room or all(slot.greeted or now - slot.since > PATIENCE_S for slot in self._slots):
            shortage = f"{running} of {format_count(wanted, 'Ray worker')} run: {self._why_missing()}"
            self._on_event("workers", shortage, running=running, wanted=wanted)
        else:
            return
        self._reported_workers = running

    @property
    def cluster(self) -> list[Node]:
        """The nodes with running workers; none if Ray was started for this run."""
        workers = Counter(self.nodes)
        return [
            Node.of(node, workers[node["NodeID"]])
            for node in sorted(self._ray.nodes(), key=lambda node: node["NodeID"])
            if node["NodeID"] in workers and not self._connection.own
        ]

    def note_lost_files(self) -> None:
        """Name the new files that the user's code has written into the workers' copies of the project."""
        if not (self._running() and self._setup.project.is_remote and self._setup.project.files):
            return
        asked = [slot.actor.list_written_files.remote() for slot in self._slots if slot.greeted]
        written: set[Path] = set()
        for answer in self._ray.wait(asked, num_returns=len(asked), timeout=OUTPUT_S)[0]:
            with suppress(self._ray.exceptions.RayError):  # it has died
                written.update(self._ray.get(answer))
        self._note_once(lost_files_warning(written, self._lost_files))

    def close(self) -> None:
        """End the workers, and the connection to Ray if it was made for runs."""
        self._data_of_nodes.clear()
        self._sent_objects = None
        if self._ray.is_initialized():
            self.note_lost_files()
            for slot in self._slots:
                if not slot.greeted or slot.running or not keep_worker(self._room.taken, slot.actor):
                    self._ray.kill(slot.actor)
                elif self._reads:
                    slot.actor.end_readers.remote()
        self._slots = []
        disconnect(self._connection)
