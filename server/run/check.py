"""`fedgen.check` and `fedgen.load_data`, for scripts that prepare several runs, and the steps of `--check`."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial

from fedgen import registry
from fedgen.basics.notes import WarningNote
from fedgen.contracts.dataset import Dataset
from fedgen.data.hub_models import without_loading_large_models
from fedgen.federation import Federation
from fedgen.federation.data.reading import read_dataset
from fedgen.federation.data.standardising import WRITTEN
from fedgen.federation.defaults.hub_revisions import pin_revisions
from fedgen.federation.defaults.resolve_auto import coordinates_on_host
from fedgen.federation.model.unprobed_model import is_pretrained
from fedgen.federation.notes.order_notes import RETURNED_ORDERS
from fedgen.federation.samples import load_dataset
from fedgen.files.shared.outages import unavailable_as_setting_error
from fedgen.machine.device import device_of, has_gpu
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.pools.project.notes import describe_snapshot
from fedgen.server.pools.project.snapshot import project_of_run, snapshot_for
from fedgen.server.run.backend import uses_cluster
from fedgen.server.run.coordinator import preparing_on_worker
from fedgen.server.run.deployment import Deployment
from fedgen.server.run.loop_choice import check_federation, deployment_of
from fedgen.server.run.resuming.given_objects import register_objects
from fedgen.server.screen.run_view import view_for
from fedgen.server.screen.view_base import show_progress
from fedgen.server.screen.warning_log import log_warning, print_notes
from fedgen.settings.experiment import Experiment, with_own_data_dir


@unavailable_as_setting_error()
def load_data(experiment: Experiment) -> Dataset:
    """Load the data set of an experiment, before it is divided among the clients.

    Args:
        experiment: The experiment.

    Returns:
        The data set. It has its own units, unless you have written `data.standardise`; see `scaling.restored`.
        Built-in images and `adult` are in the order of their file, in which index lists count them.

    Raises:
        SettingError: The data cannot be read.
    """
    experiment = with_own_data_dir(experiment)
    registry.search_in(experiment.search_path)
    register_objects(experiment)
    pinned = pin_revisions(experiment)  # which gives it the tokenizer of the model
    dataset = trained_on = load_dataset(pinned).dataset
    if dataset.is_standardised and experiment.data.standardise not in WRITTEN:
        dataset = read_dataset(pinned)
        dataset = replace(dataset, shift=trained_on.shift).shifted() if trained_on.model_scaling.inputs else dataset
        vars(dataset)["sha256"] = trained_on.sha256
    if dataset.file_order is None or experiment.data.legacy_order:
        return dataset
    RETURNED_ORDERS.add(dataset.file_order.digest)
    in_file_order = dataset.in_file_order()
    vars(in_file_order)["sha256"] = dataset.sha256  # the hash that runs record, which ignores the order
    return in_file_order


@unavailable_as_setting_error()
@restoring_torch_settings()
def check(experiment: Experiment) -> None:
    """Build the data, model and components of an experiment as a run does, without training or writing a run folder.

    It shows the warnings with which the run would begin, and lists what it would send to a cluster.

    Args:
        experiment: The experiment.

    Raises:
        SettingError: The run could not begin.
    """
    experiment = with_own_data_dir(experiment)
    registry.search_in(experiment.search_path)
    register_objects(experiment)
    if uses_cluster(experiment):
        print_notes(describe_snapshot(snapshot_for(experiment, experiment.search_path, is_remote=True)))
    with preparing_on_worker(experiment):
        federation = check_federation(experiment, begins=True)
    for note in deployment_of(experiment, begins=True).notes(federation):
        if isinstance(note, WarningNote):
            log_warning(note)


@contextmanager
def trial_federation(experiment: Experiment, search_path: tuple[str, ...]) -> Iterator[tuple[Federation, Deployment]]:
    """Build and check the federation of a new run, without needing its GPU or loading a large model."""
    tries_engines = experiment.training.engine not in ("auto", "sequential") or experiment.privacy.per_sample
    project = project_of_run(experiment, search_path, uses_cluster(experiment))
    with restoring_torch_settings(), nullcontext() if tries_engines else without_loading_large_models(), project:
        make: Callable[[Experiment], Federation] = Federation
        if is_pretrained(experiment.model) or (experiment.training.on_gpu and not has_gpu(experiment.training.device)):
            make = partial(Federation, on_host=True)
        deployment = deployment_of(experiment, begins=True)
        experiment, make = deployment.plan(experiment, make)
        # stdout is for the result of the check.
        with view_for(sys.stdout, json=True) as view, show_progress([view]), preparing_on_worker(experiment):
            federation = check_federation(experiment, begins=True, make=make)
        yield federation, deployment


def check_device(experiment: Experiment) -> None:
    """Raise SettingError if this machine lacks the device that it needs for the run."""
    if not coordinates_on_host(experiment):
        device_of(experiment.training.device)
