"""Points out the settings of a new run that only repeat earlier versions."""

from collections.abc import Iterator

from fedgen.basics.new_data import reads_stored_data
from fedgen.migrations.apply_history import declared_settings
from fedgen.migrations.history import Historical
from fedgen.settings.choice import format_value
from fedgen.settings.experiment import Experiment


def historical_notes(experiment: Experiment) -> Iterator[str]:
    """Yield a note for each such setting, unless a study has taken it from its stored runs."""
    if reads_stored_data():
        return
    for setting in declared_settings(experiment.model_dump()):
        history = setting.history
        if isinstance(history.since, Historical) and not setting.equals(history.default):
            yield (
                f"{setting.path} = {format_value(setting.value)} repeats the behaviour of an earlier version "
                "(see CHANGELOG.md); leave it out of new experiments"
            )
