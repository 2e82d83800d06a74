"""The Ray worker that prepares a GPU run for a coordinator that stays on the host.

It computes the embeddings of frozen encoders, and makes the trials of the model (`gpu_trial.py`). The run's other
processes get its results. It starts when it is first needed, and holds no model between its tasks.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from fedgen import registry
from fedgen.clients.worker import describe_failure, divide_loaded
from fedgen.custom.bugs import raise_if_bug
from fedgen.data.hub_models import HubSnapshot
from fedgen.federation import Federation
from fedgen.federation.data.client_split import ClientSplit
from fedgen.federation.defaults.hub_revisions import pin_revisions
from fedgen.federation.samples import Loaded, load_dataset
from fedgen.federation.trials.probe_result import ProbeResult
from fedgen.files.progress import say
from fedgen.machine.device import free_unused_models
from fedgen.machine_faults import MachineFault
from fedgen.server.pools.pool import Interrupt, results_or_raise
from fedgen.server.pools.worker_records import OTHER_DATA, can_ship, is_shipped, with_fixed_reading_day
from fedgen.settings.experiment import Experiment, with_values

if TYPE_CHECKING:
    from fedgen.server.pools.on_ray.ray_pool import RayPool


class TrialWorker:
    """One worker with a whole GPU. `is_local` says that Ray runs on this machine alone."""

    def __init__(self, experiment: Experiment, is_local: bool) -> None:
        self._experiment = experiment
        self._is_local = is_local
        self._pool: RayPool | None = None

    def call[Result](self, function: Callable[[], Result]) -> Result:
        """Return the result of a function, which is pickled. Another node takes over if it raises MachineFault."""
        try:
            results = self._start().map(_call_and_free_gpu, [function], None)
            result: Result
            (result,) = results_or_raise(results, "a worker could not prepare the run")
        except BaseException:
            self.close()  # the pool may have given up on nodes that can do the next task
            raise
        return result

    def probe(self, experiment: Experiment, data: Loaded, client_split: ClientSplit) -> ProbeResult:
        """Make the trials of a pinned experiment, whose samples the coordinator has loaded and divided."""
        shipped = (data, client_split) if is_shipped(experiment, data, self._is_local) else None
        self._start().can_ship_data = shipped is None and can_ship(data)
        return self.call(partial(_probe, with_fixed_reading_day(experiment), shipped, data.dataset.sha256))

    def _start(self) -> RayPool:
        from fedgen.server.pools.on_ray.ray_pool import RayPool

        if self._pool is None:
            say("starting a Ray worker that prepares the run")
            alone = with_values(pin_revisions(self._experiment), runtime={"workers_per_gpu": 1})
            self._pool = RayPool(alone, 1, Interrupt(), registry.search_folders(), _show_wait)
        return self._pool

    def close(self) -> None:
        pool, self._pool = self._pool, None
        if pool is not None:
            pool.close()


def _show_wait(event: str, reason: str, **details: object) -> None:
    """Say why the worker is missing. The run's own workers repeat all other events."""
    if event == "workers":
        say(reason)


def _call_and_free_gpu[Result](no_federation: object, shared: None, function: Callable[[], Result]) -> Result:
    try:
        return function()
    finally:
        free_unused_models()


def _probe(experiment: Experiment, shipped: tuple[Loaded, ClientSplit] | None, sha256: str) -> ProbeResult:
    """Build the federation on this worker's GPU, given the hash of the coordinator's data set."""
    try:  # the coordinator has done the same, so only this machine can be at fault
        if registry.is_pretrained(experiment.model.name):
            HubSnapshot.of(experiment.model.name, experiment.model.params["revision"])
        data, client_split = shipped or divide_loaded(experiment, load_dataset(experiment))
    except Exception as error:
        raise_if_bug()
        raise MachineFault(describe_failure(error)) from error
    if data.dataset.sha256 != sha256:
        raise MachineFault(f"it {OTHER_DATA}")
    return Federation(experiment, data, client_split, on_host=False, is_pinned=True).probe
