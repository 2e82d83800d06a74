"""Finds the schedules that span a run, so that more rounds change the learning rates of its first ones."""

from collections.abc import Mapping

from fedgen.files.keys import paths
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment
from fedgen.settings.regression_defaults import FOR_REGRESSION
from fedgen.training.schedules import is_stretched


def describe_stretched_schedule(experiment: Experiment, earlier_rounds: int) -> str:
    """Name a schedule whose first rounds differ from those of a run of `earlier_rounds`, or return ""."""
    for key, schedule in paths(experiment.model_dump(), is_value=lambda key, _: key.endswith("schedule")):
        if key == "training.auto_schedule":
            if schedule == FOR_REGRESSION:
                return "the default of training.schedule may span the whole run"
        elif key.endswith("schedule") and isinstance(schedule, str | Mapping):
            choice = Choice.model_validate(schedule)
            if is_stretched(choice, earlier_rounds, experiment.federation.rounds):
                return f"{key} {choice.name!r} spans the whole run"
    return ""
