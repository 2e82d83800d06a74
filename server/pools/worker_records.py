"""The records that both worker pools use: a worker's setup, and the blocks of a call."""

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fedgen.clients.worker import WorkerSetup
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.data.synthetic import SyntheticPool
from fedgen.federation.samples import Loaded
from fedgen.federation.trials.probe_result import ProbeResult
from fedgen.files.measurements import TAKEN
from fedgen.files.reading_day import reading_day
from fedgen.lazy_samples import reads_on_demand
from fedgen.server.formatting import human_bytes
from fedgen.server.pools.pool import BlockFailure, TaskItems
from fedgen.server.pools.project.snapshot import snapshot_for
from fedgen.settings.experiment import Experiment, reading_day_for, with_reading_day

SHIPPED_BYTES_MOST = 2_000_000_000
"""Largest data set that is sent: each node keeps it in shared memory, of which Ray takes 30 % of the memory."""


SHARED_DATA_BYTES = 1 << 20
"""Size from which the workers of a node share one copy of the data set."""

OTHER_DATA = (
    "has different data than this machine (its hash differs); set runtime.data_dir to a folder with the same files on "
    "every machine, or runtime.data = 'ship'"
)


def setup_of(
    experiment: Experiment,
    search_path: tuple[str, ...],
    local: bool,
    probe: ProbeResult | None = None,
    synthetic: SyntheticPool | None = None,
    known: Collection[str] = (),
) -> WorkerSetup:
    """Build the setup of workers, without data. Those that are not `local` get the project's files.

    `known` are the references of the Python objects that they have already.
    """
    project = snapshot_for(experiment, search_path, is_remote=not local, known=known)
    experiment = with_fixed_reading_day(experiment)
    return WorkerSetup(experiment, project, probe=probe, measurements=dict(TAKEN), synthetic=synthetic)


def with_fixed_reading_day(experiment: Experiment) -> Experiment:
    """Return the experiment for a worker, whose node may have another date, and which may start on a later day."""
    return with_reading_day(experiment.model_copy(), reading_day_for(experiment) or reading_day().isoformat())


def with_shipped_data(setup: WorkerSetup, federation: Federation, local: bool) -> WorkerSetup:
    """Add the coordinator's samples and their partition to a setup, unless the workers load their own."""
    if not is_shipped(federation.experiment, federation.data, local):
        return setup
    return replace(setup, data=federation.data, client_split=federation.client_split)


def can_ship(data: Loaded) -> bool:
    """Return whether `runtime.data = "ship"` would be accepted."""
    is_in_memory = not (reads_on_demand(data.x) or reads_on_demand(data.dataset.test_x) or data.dataset.samples)
    return is_in_memory and data.dataset_bytes <= SHIPPED_BYTES_MOST


def is_shipped(experiment: Experiment, data: Loaded, local: bool) -> bool:
    """Return whether `runtime.data` ships the data set, or it holds GPU embeddings, which are computed only once."""
    size = data.dataset_bytes
    if local or experiment.runtime.data != "ship":
        return experiment.training.on_gpu and experiment.data.is_encoded and size <= SHIPPED_BYTES_MOST
    if reads_on_demand(data.dataset.x) or reads_on_demand(data.dataset.test_x):
        raise SettingError(
            f"runtime.data = 'ship': {data.dataset.name!r} is read on demand, so it cannot be sent to the nodes; copy "
            "the data directory to every node and leave runtime.data out, or set data.dataset.read_once = true for a "
            "torch Dataset that fits in memory"
        )
    if size > SHIPPED_BYTES_MOST:
        raise SettingError(
            f"runtime.data = 'ship': {data.dataset.name!r} has {human_bytes(size)}, and at most "
            f"{human_bytes(SHIPPED_BYTES_MOST)} are sent to the nodes; copy the data directory to every node and leave "
            "runtime.data out"
        )
    return True


IN_FLIGHT = 2
"""Blocks sent to a worker at a time, so that the next one waits there while the driver handles a result."""

DEATHS = 10
"""Worker deaths after which a block fails; also failed starts after which a worker is not replaced."""


@dataclass(eq=False)
class MapJob[Common]:
    """One call of `map`, with the results by block number until they are yielded.

    `deaths` counts the workers that died on each block. Such a block is sent to a worker without other blocks.
    `shared` is the input common to all blocks, as the pool sends it.
    """

    items: Sequence[object]
    shared: Common
    max_references: int
    waiting: deque[int]
    results: dict[int, Any] = field(default_factory=dict)
    deaths: dict[int, int] = field(default_factory=dict)

    def next_for(self, node: str, others: Collection[str], steals: bool) -> int | None:
        """Return the first waiting item that no other node should get or, if the worker `steals`, the last one."""
        nodes = self.items.nodes if isinstance(self.items, TaskItems) else ()
        own = (number for number in self.waiting if not nodes or nodes[number] == node or nodes[number] not in others)
        return next(own, self.waiting[-1] if steals and self.waiting else None)

    def count_death(self, number: int, most: int) -> None:
        """Queue a block again whose worker died, or fail it after more than `most` deaths."""
        self.deaths[number] = deaths = self.deaths.get(number, 0) + 1
        if deaths <= most:
            self.waiting.append(number)
            return
        self.results[number] = BlockFailure(
            f"{deaths} workers died while they computed it, the last {most} with no other block; if memory runs out, "
            "lower runtime.workers or training.block"
        )
