"""The worker, which builds the federation from the experiment and runs tasks on it."""

import hashlib
import os
import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast

import numpy as np
import torch

from fedgen.basics.debugging import stop_on_quit
from fedgen.clients.gpu_placement import place_inputs
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.clients.readers import add_readers
from fedgen.clients.remote_tensors import resolve_remote
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import describe_exception, format_exception, keep_trace
from fedgen.errors import FedgenError, StopRequested
from fedgen.federation import Federation
from fedgen.federation.data.client_split import ClientSplit, divide_dataset
from fedgen.federation.data.synthetic import SyntheticPool
from fedgen.federation.samples import Loaded, load_dataset
from fedgen.federation.trials.probe_result import ProbeResult
from fedgen.files.measurements import GIVEN
from fedgen.lazy_samples import Measurement
from fedgen.machine.device import HOST, OutOfMemory, Stack, gpu_errors, gpu_model
from fedgen.machine.linux import allocated_bytes, peak_bytes, processor_name, resident_bytes
from fedgen.machine.memory import MAX_BLOCK_BYTES, free_heap
from fedgen.machine.native.library import missing
from fedgen.machine.process import deterministic_if_possible, prepare_process
from fedgen.machine_faults import INSTALL
from fedgen.settings.experiment import Experiment


@dataclass(frozen=True)
class WorkerStartup:
    """A worker's first message: its process, node and machine, or the reason why it could not start."""

    pid: int
    node: str = ""
    introduction: Mapping[str, str] = field(default_factory=dict)
    failure: str = ""
    out_of_memory: bool = False
    notes: Sequence[str] = ()


@dataclass(frozen=True)
class WorkerSetup:
    """The inputs with which a worker starts.

    Without `data` it reads the data set itself, and without `client_split` it partitions it. `stack` limits the clients
    that train at once. `probe` and `measurements` come from the coordinator's probes of the model and the data.
    Its readers may use `spare_cores`. A worker that `is_trial` builds no federation, and its tasks get None instead.
    """

    experiment: Experiment
    project: ProjectSnapshot
    data: Loaded | None = None
    stack: Stack = field(default_factory=Stack)
    probe: ProbeResult | None = None
    client_split: ClientSplit | None = None
    measurements: Mapping[str, Measurement] = field(default_factory=dict)
    synthetic: SyntheticPool | None = None
    spare_cores: int = 0
    is_trial: bool = False

    def install(self) -> list[str]:
        """Give this process the coordinator's project and measurements, and return notes on what stays different."""
        GIVEN.clear()
        GIVEN.update(self.measurements)
        return self.project.install()


class Worker:
    """Runs pure tasks on one federation."""

    federation: Federation
    is_trial = False

    def start(self, setup: WorkerSetup) -> WorkerStartup:
        """Build the federation. An error is returned, not raised, as a remote traceback is hard to read."""
        self.is_trial = setup.is_trial
        try:
            notes = setup.install()
            if setup.is_trial:
                _prepare_process_for(setup.experiment)
                return WorkerStartup(os.getpid(), notes=notes)
            if setup.probe is not None and setup.probe.engine == "native" and missing():
                raise FedgenError(f"the run uses training.engine 'native', and {missing()}")
            with gpu_errors():
                self.federation = Federation(
                    setup.experiment, setup.data, setup.client_split, probe=setup.probe, on_host=False, is_pinned=True
                )
                self.federation.learner.model.load()
            vars(self.federation)["synthetic"] = setup.synthetic  # this machine may lack the generator
            # Readers need no model, and the pickle of one must not stay in memory for them.
            objects = dict(setup.project.objects)
            objects.pop(setup.experiment.model.name, None)
            project = replace(setup.project, objects=objects)
            add_readers(self.federation, setup.spare_cores, lambda: project)
            self.federation.learner.trainer.stack.most = setup.stack.most
            if not setup.stack.has_graphs:
                self.federation.learner.trainer.graphs.release()
            return WorkerStartup(os.getpid(), introduction=introduction(self.federation), notes=notes)
        except (Exception, SystemExit) as error:
            raise_if_bug()
            failure = describe_failure(error)
            return WorkerStartup(os.getpid(), failure=failure, out_of_memory=isinstance(error, OutOfMemory))

    def run[Shared, Item, Result](
        self, task: Callable[[Federation, Shared, Item], Result], shared: Shared, item: Item
    ) -> Result:
        HEAP.trim()
        try:
            with gpu_errors():
                if self.is_trial:
                    return task(cast(Federation, None), shared, item)
                shared, item = resolve_remote((shared, item), self.federation)
                if self.federation.experiment.training.on_gpu:
                    learner = self.federation.learner
                    place = partial(place_inputs, shared, item, learner.device)
                    shared, item = learner.trainer.graphs.release_if_needed(place)
            return compute_task(task, self.federation, shared, item)
        except Exception as error:
            keep_trace(error)
            raise


def compute_task[Shared, Item, Result](
    task: Callable[[Federation, Shared, Item], Result], federation: Federation, shared: Shared, item: Item
) -> Result:
    """Run a task with deterministic kernels where the GPU has them, and raise GPU errors as fedgen's."""

    def work() -> Result:
        with gpu_errors(), stop_on_quit(StopRequested), federation.readers.serving():
            return task(federation, shared, item)

    if federation.experiment.training.on_gpu:
        return deterministic_if_possible(partial(federation.learner.trainer.graphs.release_if_needed, work))
    return deterministic_if_possible(work)


def divided_data(setup: WorkerSetup) -> tuple[Loaded, ClientSplit]:
    """Load and partition the data set as the clients see it, for all workers of a node."""
    setup.install()
    _prepare_process_for(setup.experiment)
    return divide_loaded(setup.experiment, load_dataset(setup.experiment))


def _prepare_process_for(experiment: Experiment) -> None:
    training = experiment.training
    prepare_process(training.threads, training.device, training.precision, training.deterministic)


def divide_loaded(experiment: Experiment, data: Loaded) -> tuple[Loaded, ClientSplit]:
    """Partition a data set, and return it with any feature skew."""
    changed, client_split = divide_dataset(experiment, data.dataset)
    return data if changed is data.dataset else Loaded.of(changed), client_split


def describe_failure(error: BaseException) -> str:
    """Say why a worker cannot build its federation."""
    missing = error.__cause__ if isinstance(error.__cause__, ModuleNotFoundError) else error
    if isinstance(missing, ModuleNotFoundError):
        return f"{missing}; {INSTALL}"
    if isinstance(error, SystemExit):
        return describe_exception(error)
    return str(error) if isinstance(error, FedgenError) else format_exception(error)


def introduction(federation: Federation) -> dict[str, str]:
    """Processor, versions, data and partition of a machine: results are equal bit for bit where these are."""
    versions = {"python": platform.python_version(), "torch": torch.__version__, "numpy": np.__version__}
    partition = hashlib.sha256(b"".join(shard.numpy().tobytes() for shard in federation.shards)).hexdigest()
    gpu = "" if federation.learner.device == HOST else gpu_model("cuda")
    inputs = {"data": f"{federation.dataset.sha256} {partition}", "frozen weights": _hash_frozen_weights(federation)}
    return {"processor": processor_name(), "GPU": gpu, **versions, **inputs}


HASHED_VALUES = 4096
"""The number of evenly spaced values that stand for a frozen tensor."""


def _hash_frozen_weights(federation: Federation) -> str:
    """Hash the weights that every process makes for itself, and never receives. A pretrained model has a revision."""
    model = federation.learner.model
    if (
        ":" not in federation.experiment.model.name
        or federation.method_traits.own_data
        or not model.changes_only_weights
    ):
        return ""
    changing = {*model.layout.shapes, *model.client_buffers}
    samples = []
    for name, weights in model.skeleton.named_parameters():
        is_plain = type(weights) is torch.nn.Parameter and weights.layout == torch.strided  # not quantised on a GPU
        if name not in changing and is_plain:
            samples.append(weights.detach().flatten()[:: max(1, weights.numel() // HASHED_VALUES)])
    return fingerprint(samples)[0][:12]


GROWTH_BYTES = 2 * MAX_BLOCK_BYTES
"""The growth of the process after which free memory is returned. Returning it seldom saves page faults."""


class Heap:
    """The heap of this process.

    Attributes:
        usual_bytes: The size of the process after a block, or None if none ran since the last trim.
        unused_bytes: The part of its size that was not allocated after the first such block.
    """

    usual_bytes: int | None = None
    unused_bytes = 0

    def trim(self) -> None:
        """Return free memory to the system between blocks, if the process has grown much more than its data.

        The results of a block fragment the heap, and glibc before 2.38 seldom fits aligned arrays into the holes. With
        many blocks per round, the heap would grow to many times what is in use.
        """
        if self.usual_bytes and peak_bytes() <= self.usual_bytes + GROWTH_BYTES:
            return
        size = resident_bytes()
        if self.usual_bytes is None:
            self.usual_bytes, self.unused_bytes = size, size - allocated_bytes()
        elif size > self.usual_bytes + GROWTH_BYTES:
            self.usual_bytes = size
            if size - allocated_bytes() > self.unused_bytes + GROWTH_BYTES:
                free_heap()
                self.usual_bytes = None


HEAP = Heap()
