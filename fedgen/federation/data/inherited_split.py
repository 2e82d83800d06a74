"""Lets a run split its samples by the same rule as an earlier run whose weights or generator it takes.

If that run has split copies singly, any other split of the same data would hold out samples that it trained on.
"""

from fedgen.contracts.dataset import Dataset
from fedgen.data.start_run import StartRun
from fedgen.files.keys import get
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.predicates import has_unpublished_data


def keeps_copies_together(experiment: Experiment) -> bool:
    return experiment.data.split_reading > 0 and has_unpublished_data(experiment.model_dump(include={"data"}))


def runs_that_split_singly(experiment: Experiment) -> list[StartRun]:
    """Return the runs behind the weights and the generator that have another rule than this experiment."""
    if not keeps_copies_together(experiment):
        return []
    runs = StartRun.of_weights(experiment.model.weights), StartRun.of_generator(experiment.data.synthetic.generator)
    return [run for run in runs if get(run.tables, "data") and not get(run.tables, "data.split_reading")]


def with_inherited_split(experiment: Experiment, example_data: Dataset | None) -> Experiment:
    """Take the rule of an earlier run on the same data. Until they are read, only the settings can show that."""
    settings = experiment.data.dataset.model_dump(mode="json")
    is_inherited = any(run.had_data(settings, example_data) for run in runs_that_split_singly(experiment))
    return splitting_singly(experiment) if is_inherited else experiment


def splitting_singly(experiment: Experiment) -> Experiment:
    return with_values(experiment, data={"split_reading": 0})
