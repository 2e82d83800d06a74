"""Keeps the head of a stored run that took a final normalisation layer for it, as its state has only those tensors."""

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.data.preparation import Preparation
from fedgen.federation.model.module_factory import build_module_factory
from fedgen.federation.trials.head_choice import depends_on_head
from fedgen.federation.trials.head_trial import head_trial, trace_head
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.inspection.head_trace import find_elementwise_parameters
from fedgen.server.migrations.corrections import HEAD_BEFORE_NORM
from fedgen.server.store.file_names import PREPARATION
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment, with_values


def with_head_as_begun(run: StoredRun, experiment: Experiment) -> Experiment:
    """Set `model.head = "legacy"`, which also warns, if the run began with such a head. Only a trial shows that."""
    if not (experiment.model.head == "auto" and HEAD_BEFORE_NORM.is_missing_in(run) and depends_on_head(experiment)):
        return experiment
    with suppress_unless_bug(), isolated_rng():  # whoever needs the module reports why it cannot be built
        example_data = Preparation.read(run.contents(PREPARATION), PREPARATION).example_data
        module = build_module_factory(experiment, example_data)()
        if trace_head(head_trial(experiment, example_data), module) & find_elementwise_parameters(module):
            return with_values(experiment, model={"head": "legacy"})
    return experiment
