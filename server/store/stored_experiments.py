"""Loads the settings of a stored run, with its script's components named as this process knows them."""

from fedgen.migrations.stored_toml import stored_tables
from fedgen.server.store.file_names import RESOLVED
from fedgen.server.store.script_names import names_in_this_process, renamed, script_of
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment
from fedgen.settings.parsing import single_experiment_of


def resolved_experiment(run: StoredRun) -> Experiment:
    """Return the experiment of a run's resolved.toml, in the present format."""
    return experiment_in(run.config_text, str(run.folder / RESOLVED), script_of(run.environment))


def experiment_in(text: str, source: str, script: str) -> Experiment:
    """Return the experiment in the text of a file that a run of this script has stored."""
    tables = stored_tables(text, source)
    return single_experiment_of(renamed(tables, names_in_this_process(tables, script)), source)
