"""Builds the federation of the coordinator, which leaves the GPUs and the preparation of a GPU run to Ray's workers."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

from fedgen.data.embedded.encoder_device import encoding_on_worker
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.defaults.hub_revisions import pin_revisions
from fedgen.federation.defaults.resolve_auto import coordinates_on_host, resolve_device
from fedgen.federation.model.gpu_trial import has_gpu_trials
from fedgen.federation.trials.engine_choice import WITHOUT_NATIVE
from fedgen.federation.trials.probe_result import ProbeResult
from fedgen.machine.device import free_unused_models, gpus
from fedgen.machine.native.library import missing
from fedgen.models.hub.prompt_trial import without_prompt_trial
from fedgen.server.run.backend import backend_of, confining_task, has_joined_ray, uses_cluster
from fedgen.server.run.trial_worker import TrialWorker
from fedgen.settings.experiment import Experiment
from fedgen.training.engines.choose import dense_engine


def coordinator_of(experiment: Experiment, is_resumed: bool = False) -> Federation:
    """Build the coordinator's federation. With Ray it stays on the host, and device "auto" follows the cluster."""
    if task := confining_task(experiment):
        return Federation(experiment if task.gpus else resolve_device(experiment, gpus=0))
    if _has_cluster(experiment) and experiment.training.device == "auto":
        from fedgen.server.pools.on_ray.ray_cluster import cluster_gpus

        experiment = resolve_device(experiment, cluster_gpus(experiment.runtime.address))
    if not _may_train_on_ray_gpus(experiment):
        return _with_engine_of_nodes(Federation(experiment), is_resumed)
    with preparing_on_worker(experiment) as worker:
        federation = _prepare(experiment, worker)
    on_host = backend_of(federation).name == "ray"  # the backend may depend on the blocks, and these on the trials
    if on_host == federation.only_workers_have_gpus:
        return federation
    data, client_split, probe = federation.data, federation.client_split, federation.probe
    del federation
    free_unused_models()
    return Federation(experiment, data, client_split, probe=probe, on_host=on_host)


def _with_engine_of_nodes(federation: Federation, is_resumed: bool) -> Federation:
    """Give up `native` if "auto" chose it and a node lacks it, or if a resumed run has no node with it.

    Otherwise the nodes without it get no blocks, so that one engine computes the whole run.
    """
    experiment = federation.unresolved
    may_change = is_resumed or experiment.training.engine == "auto"
    if federation.engine != "native" or not may_change or not uses_cluster(experiment):
        return federation
    from fedgen.server.pools.on_ray.ray_cluster import ask_nodes

    try:
        obstacles = ask_nodes(experiment.runtime.address, missing)
    except FedgenError:  # which the run reports when it needs the cluster
        return federation
    if not any(obstacles) or (is_resumed and not all(obstacles)):
        return federation
    engine = "stacked" if is_resumed else dense_engine(federation.learner.model)
    consequence = WITHOUT_NATIVE if is_resumed else f"the run uses the engine {engine!r} instead of the faster 'native'"
    reason = f"{consequence}; on a node of the cluster, {max(obstacles)}"
    probe = replace(federation.probe, engine=engine, engine_reason=reason)
    return Federation(experiment, federation.data, federation.client_split, probe=probe)


def _prepare(experiment: Experiment, worker: TrialWorker) -> Federation:
    """Build the federation, with the trials of the model on a worker if Ray trains, or else on this process's GPU."""
    federation = untried_federation(experiment)
    if federation.probe.model_has_run:
        return federation
    data, client_split, uses_ray = federation.data, federation.client_split, backend_of(federation).name == "ray"
    del federation
    free_unused_models()
    if not (uses_ray and _can_get_gpu_worker(experiment)):
        return Federation(experiment, data, client_split, on_host=uses_ray)
    probe = worker.probe(resolve_device(pin_revisions(experiment)), data, client_split)
    return Federation(experiment, data, client_split, probe=probe, on_host=True)


def untried_federation(experiment: Experiment) -> Federation:
    """Build a federation on the host that leaves out any trials that belong on a GPU, and so only gives sizes."""
    if not has_gpu_trials(resolve_device(experiment)):
        return Federation(experiment, on_host=True)
    with without_prompt_trial():
        return Federation(experiment, probe=ProbeResult.without_trial("a worker is to try it"), on_host=True)


@contextmanager
def preparing_on_worker(experiment: Experiment) -> Iterator[TrialWorker]:
    """Yield a worker that starts on demand, and that encodes the samples that are loaded meanwhile if Ray trains.

    If the backend depends on the size of the embeddings, this process has a GPU, and encodes them itself.
    """
    has_cluster = uses_cluster(experiment)
    asks_for_ray = has_cluster or coordinates_on_host(experiment) or experiment.runtime.workers != "auto"
    encodes = asks_for_ray and _may_train_on_ray_gpus(experiment) and (has_cluster or gpus() > 0)
    worker = TrialWorker(resolve_device(experiment), is_local=not has_cluster)
    with closing(worker), encoding_on_worker(worker.call if encodes else None):
        yield worker


def _has_cluster(experiment: Experiment) -> bool:
    runtime = experiment.runtime
    has_address = bool(runtime.address or os.environ.get("RAY_ADDRESS") or has_joined_ray())
    return has_address and runtime.backend in ("auto", "ray")


def _may_train_on_ray_gpus(experiment: Experiment) -> bool:
    runtime = experiment.runtime
    is_possible = runtime.backend in ("auto", "ray") and runtime.sites is None and not confining_task(experiment)
    is_wanted = coordinates_on_host(experiment) or _has_cluster(experiment) or gpus() > 1 or runtime.workers != "auto"
    return is_possible and is_wanted and resolve_device(experiment).training.on_gpu


def _can_get_gpu_worker(experiment: Experiment) -> bool:
    """Return whether this machine has a GPU, or a cluster answers. Its autoscaler may have yet to add a GPU node."""
    from fedgen.server.pools.on_ray.ray_cluster import cluster_gpus

    if not uses_cluster(experiment):
        return gpus() > 0
    try:
        cluster_gpus(experiment.runtime.address)
    except FedgenError:  # which the run reports when it needs the cluster
        return False
    return True
