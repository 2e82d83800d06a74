"""`fedgen.check` and `fedgen.load_data`, for scripts that prepare several runs."""

from __future__ import annotations

from fedgen import registry
from fedgen.basics.notes import WarningNote
from fedgen.contracts.dataset import Dataset
from fedgen.federation.defaults.hub_revisions import pin_revisions
from fedgen.federation.notes.order_notes import RETURNED_ORDERS
from fedgen.federation.samples import load_dataset
from fedgen.files.shared.outages import unavailable_as_setting_error
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.pools.project.notes import describe_snapshot
from fedgen.server.pools.project.snapshot import snapshot_for
from fedgen.server.run.backend import uses_cluster
from fedgen.server.run.coordinator import preparing_on_worker
from fedgen.server.run.loop_choice import check_federation, deployment_of
from fedgen.server.run.resuming.given_objects import register_objects
from fedgen.server.screen.warning_log import log_warning, print_notes
from fedgen.settings.experiment import Experiment


@unavailable_as_setting_error()
def load_data(experiment: Experiment) -> Dataset:
    """Load the data set of an experiment, before it is divided among the clients.

    Args:
        experiment: The experiment.

    Returns:
        The data set. If it is standardised, its `scaling.restored` gives samples their own units back.
        Built-in images and `adult` are in the order of their file, in which index lists count them.

    Raises:
        SettingError: The data cannot be read.
    """
    registry.search_in(experiment.search_path)
    register_objects(experiment)
    dataset = load_dataset(pin_revisions(experiment)).dataset  # which gives it the tokenizer of the model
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
    registry.search_in(experiment.search_path)
    register_objects(experiment)
    if uses_cluster(experiment):
        print_notes(describe_snapshot(snapshot_for(experiment, experiment.search_path, is_remote=True)))
    with preparing_on_worker(experiment):
        federation = check_federation(experiment, begins=True)
    for note in deployment_of(experiment, begins=True).notes(federation):
        if isinstance(note, WarningNote):
            log_warning(note)
