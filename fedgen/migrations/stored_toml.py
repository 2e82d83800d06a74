"""Parses the TOML text of an experiment as a run or a site of any version may have stored it."""

import warnings

from fedgen.basics.json_types import Table
from fedgen.migrations.keys import migrate_tables
from fedgen.migrations.retired import retired_in_use
from fedgen.settings.experiment import Experiment
from fedgen.settings.parsing import parse_toml, single_experiment_of


def stored_tables(text: str, source: str) -> Table:
    """Return the tables under today's keys."""
    tables = parse_toml(text, source)
    for key in retired_in_use(tables):
        warnings.warn(f"{source}: {key} no longer exists, so today's behaviour applies", stacklevel=2)
    return migrate_tables(tables)


def stored_experiment(text: str, source: str = "experiment") -> Experiment:
    return single_experiment_of(stored_tables(text, source), source)
