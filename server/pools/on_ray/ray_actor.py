"""The worker as a Ray actor. This module imports Ray, which must be configured first (see `ray_cluster.connect`)."""

import gc
import pickle
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from time import monotonic
from typing import Any

import numpy as np
import ray
from numpy.typing import NDArray
from torch import Tensor

from fedgen.basics.leaves import RemoteRef, extract_leaves, restore_leaves, with_leaves
from fedgen.clients.project.auditing import take_lost_files
from fedgen.clients.project.files import driver_path
from fedgen.clients.project.snapshot import provide_working_directory
from fedgen.clients.worker import Worker, WorkerSetup, WorkerStartup, divided_data
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.tracebacks import sendable
from fedgen.errors import FedgenError
from fedgen.federation.data.client_split import ClientSplit
from fedgen.federation.samples import Loaded, keep_data_for, keep_received
from fedgen.files import progress
from fedgen.machine.device import gpu_errors
from fedgen.machine.gpu_notes import take_gpu_notes
from fedgen.machine.memory import share_heap
from fedgen.machine_faults import blame_machine_for_files, check_machine
from fedgen.server.pools.collective.group_failures import RankFailure
from fedgen.server.pools.collective.process_groups import Membership
from fedgen.server.pools.collective.rank import Command, Rank, RankReply
from fedgen.server.pools.on_ray.ray_broadcast import RELAY_S, BroadcastReceiver, Ref, Token
from fedgen.server.pools.on_ray.ray_cluster import OnGpu, on_own_gpu, register_serializer, use_assigned_gpu
from fedgen.server.pools.on_ray.ray_workers import CpuProgress, TaskResult
from fedgen.server.pools.worker_output import RECORDER, Output
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations

PULSE = "pulse"
"""The concurrency group of the calls that a worker answers while it computes. Methods declare it, because the Ray
client does not accept it as an option of a call."""

FETCHES = 2
"""Objects that a worker prefetches at a time."""

SAMPLE_S = 1.0
"""The progress that a sample which was read counts as."""


class RayWorker(Worker, BroadcastReceiver):
    """A worker as a Ray actor."""

    def __init__(self) -> None:
        super().__init__()
        share_heap()  # tasks run in a thread, whose own heap would give its memory back after every block
        register_serializer(ray, is_worker=True)
        use_assigned_gpu(ray)
        self._fetcher = ThreadPoolExecutor(FETCHES)  # few transfers at a time keep the queues of a link short
        self._pulse = CpuProgress()
        self._absent_files: set[str] = set()
        self._rank: Rank | None = None
        blame_machine_for_files(self._absent_files, driver_path)
        if ray.get_runtime_context().runtime_env.get("working_dir"):
            provide_working_directory()

    def locate(self) -> str:
        """Forget what an earlier run has built, shared and noted, and return the id of this worker's node."""
        self.share({}, ())
        take_gpu_notes()
        RECORDER.take_output()
        self._rank = None
        if vars(self).pop("federation", None) is not None:
            gc.collect()  # its model is in reference cycles
        return str(ray.get_runtime_context().get_node_id())

    def load(self, setup: WorkerSetup, objects: Mapping[str, NDArray[np.uint8]]) -> tuple[Loaded, ClientSplit]:
        """Load the data for all workers of this node, which map it from the object store."""
        with RECORDER.recording():
            return divided_data(_for_this_job(setup, objects))

    def greet(
        self,
        setup: WorkerSetup,
        objects: Mapping[str, NDArray[np.uint8]],
        shared_data: Sequence[Ref] = (),
        spare_cores: int = 0,
    ) -> WorkerStartup:
        """Start the worker, with the result of its node's `load` if `shared_data` has a handle."""
        setup = replace(_for_this_job(setup, objects), spare_cores=spare_cores)
        for handle in shared_data:
            with RECORDER.recording(), suppress_unless_bug():  # then it reads the data itself, or says why it cannot
                setup.install()
                data, client_split = ray.get(handle)
                setup = replace(setup, data=keep_received(setup.experiment, data), client_split=client_split)
        with RECORDER.recording():
            startup = self.start(setup)
        return replace(startup, node=str(ray.util.get_node_ip_address()))  # type: ignore[no-untyped-call]

    def answer(self, max_references: int, pickled: bytes, item: object, *leaves: object) -> object:
        """Run a pickled (task, shared input) on an item, and return `TaskResult` and `max_references` remote values."""
        task, shared = pickle.loads(pickled)
        shared, item = restore_leaves((shared, item), leaves)
        size_bytes = _tensor_bytes((shared, item))
        with gpu_errors():
            shared, item = on_own_gpu((with_leaves(shared, Token, self.shared), item))
        began = monotonic()
        try:
            with RECORDER.recording():
                result = self.run(task, shared, item)
        except Exception as error:
            check_machine(error)
            raise sendable(error) from None
        seconds = monotonic() - began
        size_bytes += _tensor_bytes(result) + self.take_shared_bytes()
        computed = TaskResult(result, seconds, size_bytes, take_gpu_notes(), output=RECORDER.take_output())
        if not max_references:
            return computed
        outline, refs = extract_leaves(result, RemoteRef)
        empty = [RemoteRef(None) for _ in refs]
        computed = replace(computed, result=restore_leaves(outline, empty), refs=empty)
        return (computed, *(leaf.value for leaf in refs), *[None] * (max_references - len(refs)))

    @ray.method(concurrency_group=PULSE)
    def prefetch(self, handles: Sequence[Ref]) -> None:
        """Fetch these objects to this node while the worker computes, after those that were asked for earlier."""
        for handle in handles:  # Ray fetches none of a list before all exist
            self._fetcher.submit(ray.wait, [handle], timeout=RELAY_S)

    @ray.method(concurrency_group=PULSE)
    def take_output(self) -> Output:
        """Return what was printed and warned since the last answer, for a task that takes long or has failed."""
        return RECORDER.take_output()

    @ray.method(concurrency_group=PULSE)
    def list_written_files(self) -> list[Path]:
        return take_lost_files()

    def end_readers(self) -> None:
        """End the readers of a run, as this worker is kept for the next."""
        self.federation.readers.close()

    def excuse(self, file: str) -> None:
        """Stop blaming this node for a file that the coordinator cannot read either."""
        self._absent_files.add(file)

    @ray.method(concurrency_group=PULSE)
    def worked_s(self) -> float:
        """Return the progress in CPU seconds, even during a task (see `PULSE`). Samples from a slow disk count too."""
        rank = self._rank
        waited_s = rank.groups.waited_s if rank else 0.0  # a rank that waits for others does not hang
        return self._pulse.worked_s() + SAMPLE_S * progress.samples_read + waited_s

    def prepare_rank(self, membership: Membership) -> RankReply:
        """Become a rank of a new group. Rank 0 returns the port at which the others find it."""
        self._rank = None  # which may know a failure of the last group
        try:
            check_combinations(self.federation.experiment, stage=Stage.RUN)  # this node may use TLS
            self._rank = Rank(self, membership)
            return RankReply(None if membership.rank else self._rank.groups.open_store())
        except (FedgenError, OSError) as error:
            return RankReply(error=FedgenError(f"the worker on {membership.address} cannot join a group: {error}"))

    def answer_with_group(self, host: str, port: int) -> RankReply:
        assert self._rank is not None
        return self._rank.join(host, port)

    def answer_command(self, command: Command) -> RankReply:
        assert self._rank is not None
        return self._rank.execute(command)

    def ask_rank(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function with this worker's rank, which has left its group."""
        return self._rank and function(self._rank, *arguments)

    @ray.method(concurrency_group=PULSE)
    def rank_progress(self) -> tuple[float, int, int]:
        return self._rank.pool.progress if self._rank else (0.0, 0, 0)

    @ray.method(concurrency_group=PULSE)
    def rank_waiting_s(self) -> float:
        return self._rank.groups.waiting_s if self._rank else 0.0

    @ray.method(concurrency_group=PULSE)
    def rank_failure(self) -> RankFailure:
        return self._rank.failure if self._rank else RankFailure()

    @ray.method(concurrency_group=PULSE)
    def stop_command(self, number: int) -> None:
        if self._rank:
            self._rank.stop(number)

    @ray.method(concurrency_group=PULSE)
    def abort_group(self, key: bytes) -> None:
        """Abort the group with this key. The call may overtake others, or arrive when the next group has formed."""
        if self._rank and self._rank.groups.membership.key == key:
            self._rank.abort()

    def leave_group(self) -> RankFailure:
        return self._rank.leave() if self._rank else RankFailure()


def _for_this_job(setup: WorkerSetup, objects: Mapping[str, NDArray[np.uint8]]) -> WorkerSetup:
    """Add the pickled objects. Keep the data of the setup's run or study, and the user's own `runtime_env`."""
    # The model is read in the object store. The other pickles are copied, as the worker keeps them for its readers.
    model = setup.experiment.model.name
    pickled = {reference: array.data if reference == model else array.tobytes() for reference, array in objects.items()}
    project = replace(setup.project, objects=pickled)
    keep_data_for(project.id)
    own = ray.get_runtime_context().runtime_env.get("env_vars") or {}
    environment = {name: value for name, value in project.environment.items() if name not in own}
    device_type = "cuda" if setup.experiment.training.on_gpu else "cpu"
    return replace(setup, project=replace(project, environment=environment, device_type=device_type))


def _tensor_bytes(record: object) -> int:
    leaves = extract_leaves(record, (Tensor, OnGpu))[1]
    return sum(leaf.array.nbytes if isinstance(leaf, OnGpu) else leaf.nbytes for leaf in leaves)
