"""Decides whether a run's report, results and trackers may show real samples and cells."""

from fedgen.basics.sharing.public_data import PUBLIC_DATASETS
from fedgen.settings.experiment import Experiment


def shows_real_data(experiment: Experiment) -> bool:
    """Return whether the data are built-in public ones, or the experiment asks to show them."""
    return experiment.tracking.show_real_data or reader_name(experiment) in PUBLIC_DATASETS


def reader_name(experiment: Experiment) -> str:
    """Return the name of the data set that reads the samples, also if they are then encoded."""
    source = experiment.data.dataset
    if source.name != "encoded":
        return source.name
    wrapped = source.params.get("dataset", "")  # the data set that is encoded, as a name or a table
    return str(wrapped["name"] if isinstance(wrapped, dict) else wrapped)
