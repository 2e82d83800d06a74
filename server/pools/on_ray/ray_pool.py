"""The Ray pool, which dispatches blocks to persistent workers. A worker's death does not affect the results."""

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from time import monotonic, sleep, thread_time
from typing import Any, Literal

from fedgen.basics.leaves import LeafPlaceholder, RemoteRef, extract_leaves, with_leaves
from fedgen.clients.remote_tensors import portable
from fedgen.custom.objects import leaving_objects_out
from fedgen.federation import Federation
from fedgen.machine.device import GpuLost, OutOfMemory
from fedgen.machine_faults import MachineFault
from fedgen.server.pools.on_ray.ray_broadcast import Broadcasts, Ref, SharedInput
from fedgen.server.pools.on_ray.ray_supervisor import OUTPUT_S, RaySupervisor, SentBlock, WorkerSlot
from fedgen.server.pools.on_ray.ray_workers import TaskResult, cause_of, end_idle_workers, fitting_workers, lost
from fedgen.server.pools.pool import BlockFailure, Interrupt, Node, OnEvent, TaskItems, Usage, WorkLost
from fedgen.server.pools.verification.comparison import Verification, code_to_verify, trial_on_worker
from fedgen.server.pools.verification.verdicts import verify_once
from fedgen.server.pools.worker_output import show_output
from fedgen.server.pools.worker_records import DEATHS, IN_FLIGHT, MapJob
from fedgen.settings.experiment import Experiment

POLL_S = 0.25
"""The longest wait for Ray before an interrupt is checked again."""

STEAL_S = 2.0
"""Time that a worker is idle before it takes an item that was placed on another node."""

Readers = list[tuple[RemoteRef[Any], str]]
"""The values that one item has left on its node, each with a node that will read it."""


class RayPool(RaySupervisor):
    """A pool of Ray workers, each with its own copy of the federation.

    With `workers = "auto"` it has one per CPU core, or `workers_per_gpu` per GPU, also as nodes come and go. A worker
    that has a block and does not compute for `runtime.block_timeout_s` is given up. A lost worker is replaced as soon
    as the cluster has a free CPU, while the others continue. Given only an experiment, the workers prepare its run, and
    build no federation (`server/run/trial_worker.py`).

    The base class keeps the workers alive, with one `WorkerSlot` for each in `_slots`. This class gives them work:
    `map` repeats `_step`, which sends waiting items to free workers and receives their results.
    """

    remote = True

    def __init__(
        self,
        source: Federation | Experiment,
        workers: int | Literal["auto"],
        interrupt: Interrupt,
        search_path: tuple[str, ...] = (),
        on_event: OnEvent = lambda event, reason, **details: None,
        usage: Usage | None = None,
    ) -> None:
        federation = source if isinstance(source, Federation) else None
        experiment = source.experiment if isinstance(source, Federation) else source
        super().__init__(experiment, workers, interrupt, on_event)
        self._usage = usage or Usage()
        self._broadcasts = Broadcasts(self._ray)
        self._wave = list[Readers]()  # of the results since the last request to prefetch
        try:
            self._prepare(experiment, federation, search_path)
            if federation is not None and (code := code_to_verify(experiment)):
                verify = partial(self._start_and_verify, federation, workers)
                free_resources = partial(end_idle_workers, self._ray)  # the run that verifies may need them
                self._note_once(verify_once(f"ray {code}", verify, interrupt, on_wait=free_resources))
            if not self._slots:
                self._start_all(experiment, workers)
        except BaseException:
            self.close()
            raise

    def _start_and_verify(self, federation: Federation, workers: int | Literal["auto"]) -> str:
        verification = Verification(federation, self._interrupt)
        self._start_all(federation.experiment, workers)
        return verification.compare(trial_on_worker(self.map), self._setup.project)

    def _start_all(self, experiment: Experiment, workers: int | Literal["auto"]) -> None:
        if self._per_gpu and experiment.runtime.workers_per_gpu == "auto":
            self._share_gpus()
        fills_the_room = self._grows or (self._per_gpu and workers == "auto")
        self._start(max(1, self._places()) if fills_the_room else self._local_workers)

    def _share_gpus(self) -> None:
        """Resolve `runtime.workers_per_gpu = "auto"` by letting one worker with a whole GPU measure how many fit."""
        grows = self._grows
        self._grows = False
        self._start(1)
        (fitting,) = self.map(fitting_workers, [None], None)
        per_gpu = 1 if isinstance(fitting, BlockFailure) else fitting
        self._room = replace(self._room, per_gpu=min(per_gpu, self._room.most_per_gpu()))
        self._grows = grows
        for slot in self._slots:
            self._end_worker(slot)

    def _start(self, workers: int) -> None:
        """Start workers, and wait until all run or a shortage has been reported."""
        self._expect_workers(workers)
        while self._is_starting():
            self._wait_for_workers()

    def _wait_for_workers(self) -> None:
        """Take one step without any items, in which new workers are greeted."""
        self._step(MapJob([], SharedInput(b"", {}), 0, deque()))

    def map[Shared, Item, Result](
        self,
        task: Callable[[Federation, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        keep: int = 0,
    ) -> Iterator[Result | BlockFailure]:
        idle = [slot for slot in self._slots if slot.greeted and not slot.running]
        job = MapJob(items, self._shared_input(task, shared, idle), keep, deque(range(len(items))))
        self._wave.clear()
        for slot in idle:
            slot.since = monotonic()
        for number in range(len(items)):
            began_s = thread_time()
            while number not in job.results:
                self._step(job)
            self._usage.dispatch_s += thread_time() - began_s
            yield job.results.pop(number)

    def _shared_input(self, task: object, shared: object, idle: Sequence[WorkerSlot]) -> SharedInput:
        """Pack what all items need. One idle worker of each node relays the large tensors."""
        relays = {slot.node: slot.actor for slot in idle}
        outline, tensors = self._broadcasts.of(portable(shared), list(relays.values()))
        outline, handles = extract_leaves(outline, self._ray.ObjectRef)
        with leaving_objects_out():
            return SharedInput(self._ray.cloudpickle.dumps((task, outline)), tensors, handles)

    def room_bytes(self, nodes: Sequence[Node]) -> int | None:
        """Return how much client state may stay with the workers; None if that is the coordinator's memory."""
        return sum(node.store_bytes for node in nodes) // 2 or None

    def fetch[Kept](self, ref: RemoteRef[Kept]) -> Kept:
        handle: Ref = ref.value
        began = monotonic()
        while not self._ray.wait([handle], timeout=POLL_S)[0]:
            self._interrupt.check()
            if monotonic() - began > self._block_timeout_s:
                raise WorkLost(f"a result of a worker did not arrive within {self._block_timeout_s:g} s")
        try:
            value: Kept = self._ray.get(handle)
            return value
        except self._ray.exceptions.RayError as error:
            raise lost(error) from error

    def _step(self, job: MapJob[SharedInput]) -> None:
        """Send blocks to ready workers, receive results, and handle workers that time out."""
        self._send(job)
        self._record_usage()
        ready = self._ready()
        self._interrupt.check()
        for slot in tuple(self._slots):
            if slot.startup in ready and slot in self._slots:  # else all workers were replaced
                self._greet(slot)
            for flight in tuple(slot.running):
                if flight.ref in ready and flight in slot.running:
                    self._receive(job, slot, flight)
        self._record_usage()
        if self._is_supervision_due():
            self._supervise()

    def _record_usage(self) -> None:
        busy_workers = sum(bool(slot.running) for slot in self._slots)
        self._usage.busy(busy_workers / max(1, self._running()))

    def _ready(self) -> set[Ref]:
        """Wait up to POLL_S for a startup or a result, and return all that have arrived."""
        greetings = [slot.startup for slot in self._slots if not slot.greeted]
        results = [flight.ref for slot in self._slots for flight in slot.running]
        if not greetings and not results:
            sleep(POLL_S)
            return set()
        ready, pending = self._ray.wait(greetings + results, num_returns=1, timeout=POLL_S)
        if not ready or not pending:
            return {*ready}
        also_ready, _ = self._ray.wait(pending, num_returns=len(pending), timeout=0)
        return {*ready, *also_ready}

    def _send(self, job: MapJob[SharedInput]) -> None:
        """Give every worker one item before any gets another, up to IN_FLIGHT each."""
        nodes = set(self.nodes)
        for depth in range(IN_FLIGHT):
            for slot in self._slots:
                has_room = slot.greeted and len(slot.running) <= depth
                if not job.waiting or not has_room:
                    continue
                may_steal = not slot.running and monotonic() - slot.since > STEAL_S
                number = job.next_for(slot.node, nodes, may_steal)
                if number is None or _must_run_apart(job, number, slot):
                    continue
                job.waiting.remove(number)
                if not slot.running:
                    slot.since = monotonic()
                answer = self._ask(slot, job, job.items[number])
                result, *kept = answer if job.max_references else [answer]
                slot.running.append(SentBlock(job, number, result, kept))

    def _ask(self, slot: WorkerSlot, job: MapJob[SharedInput], item: object) -> Ref:
        """Send an item. Its handles are arguments of the call, so that Ray fetches them while the worker is busy."""
        unsent = {token: tensor for token, tensor in job.shared.tensors.items() if token not in slot.shared}
        if unsent:
            alive = self._broadcasts.alive | job.shared.tensors.keys()
            slot.actor.share.remote(unsent, alive)
            slot.shared = (slot.shared & alive) | unsent.keys()
        item_handles: dict[Ref, LeafPlaceholder] = {}

        def placeholder(handle: Ref) -> LeafPlaceholder:
            """Return the handle's position among the arguments, which begin with the shared handles."""
            return item_handles.setdefault(handle, LeafPlaceholder(len(job.shared.handles) + len(item_handles)))

        outline = with_leaves(portable(item), self._ray.ObjectRef, placeholder)
        call = slot.actor.answer.options(num_returns=1 + job.max_references)
        with leaving_objects_out():
            return call.remote(job.max_references, job.shared.pickled, outline, *job.shared.handles, *item_handles)

    def _receive(self, job: MapJob[SharedInput], slot: WorkerSlot, flight: SentBlock) -> None:
        """Take a result. Errors in the blocks of abandoned calls before the current `job` are ignored."""
        exceptions = self._ray.exceptions
        try:
            computed: TaskResult = self._ray.get(flight.ref)
        except exceptions.RayTaskError as error:
            self._handle_task_error(job, slot, flight, error)
        except exceptions.ObjectLostError:  # the result was lost with a machine; the worker may still be alive
            slot.running.remove(flight)
            flight.job.count_death(flight.number, DEATHS)
        except exceptions.RayError as error:
            self._replace_dead(slot, error)
        else:
            self._store_result(slot, flight, computed)

    def _store_result(self, slot: WorkerSlot, flight: SentBlock, computed: TaskResult) -> None:
        slot.running.remove(flight)
        slot.since = monotonic()
        self._usage.record_compute(computed.seconds, self._running())
        self._usage.record_worker(slot.name, computed.seconds, computed.size_bytes)
        self._receive_output(slot, OUTPUT_S)
        show_output(computed.output, self._warnings)
        for note in computed.notes:
            self._note_once(note)
        for ref, handle in zip(computed.refs, flight.kept, strict=False):
            vars(ref).update(value=handle, node=slot.node)
        flight.job.results[flight.number] = computed.result
        self._forward(flight)

    def _handle_task_error(self, job: MapJob[SharedInput], slot: WorkerSlot, flight: SentBlock, error: Any) -> None:
        """Send the item again if its machine was at fault. Otherwise raise the cause of this `RayTaskError`."""
        self._read_errors(flight)
        self._fetch_output(slot)
        if isinstance(error.cause, GpuLost):
            self._replace_dead(slot, error.cause)
            return
        slot.running.remove(flight)
        slot.since = monotonic()
        if isinstance(error.cause, OutOfMemory):
            flight.job.waiting.appendleft(flight.number)
            self._make_room(error.cause)
        elif isinstance(error.cause, MachineFault):
            flight.job.waiting.appendleft(flight.number)
            self._handle_fault(slot, error.cause)
        elif flight.job is job:
            raise cause_of(error, self._ray.exceptions.RayError) from error

    def _read_errors(self, flight: SentBlock) -> None:
        """Read the further results of a failed task, which repeat its error. Ray would print each as unhandled."""
        for handle in flight.kept:
            with suppress(self._ray.exceptions.RayError):
                self._ray.get(handle)

    def _forward(self, flight: SentBlock) -> None:
        """Start to move what items have left on their nodes to the nodes that will read it.

        Each node gets one request for a wave of results, one from every worker. The next call fetches the last wave.
        """
        items = flight.job.items
        if not isinstance(items, TaskItems) or not (items.find_prefetches or items.aggregate):
            return
        result = flight.job.results[flight.number]
        workers = {slot.node: slot.actor for slot in self._slots if slot.greeted}
        self._wave.append([*items.find_prefetches(result)] if items.find_prefetches else [])
        has_more_work = bool(flight.job.waiting) or any(slot.running for slot in self._slots)
        if len(self._wave) >= self._running() and has_more_work:
            self._prefetch_wave(workers)
        if items.aggregate and (stripe := items.aggregate(result)):
            self._broadcasts.note_stripe(items, flight.number, stripe.value, workers.values())

    def _prefetch_wave(self, workers: Mapping[str, Ref]) -> None:
        """Ask the worker of each node in {node: worker} to fetch the values that the node will read."""
        wanted = defaultdict(list)
        for value, node in chain.from_iterable(self._wave):
            if node != value.node and node in workers:
                wanted[node].append(value.value)
        for node, handles in wanted.items():
            workers[node].prefetch.remote(handles)
        self._wave.clear()

    def close(self) -> None:
        self._broadcasts.clear()
        super().close()


def _must_run_apart(job: MapJob[SharedInput], number: int, slot: WorkerSlot) -> bool:
    """Return whether the item must not join this worker's others: one on which a worker has died runs alone."""
    has_suspect = any(flight.number in flight.job.deaths for flight in slot.running)
    return bool(slot.running) and (number in job.deaths or has_suspect)
