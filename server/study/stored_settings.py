"""Reads how the settings of a study's stored run depend on the version of fedgen that has stored it.

Suppose that a version adds a setting. The files and the id of an older run lack it, although that run behaved as with
one particular value. Such *version-dependent* settings cannot be compared by ids, so their values are listed here.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass

from fedgen.basics.json_types import Table
from fedgen.files.keys import put
from fedgen.server.compare.runs import changed_settings
from fedgen.server.store import file_names, old_formats
from fedgen.server.store.stored_run import CHANGED_DEFAULTS, Index, StoredRun
from fedgen.settings import completion
from fedgen.settings.conditions import Tables
from fedgen.settings.experiment import Experiment
from fedgen.settings.frozen_hash import settings_hashed_as_default


@dataclass(frozen=True)
class StoredSettings:
    """The settings of a stored run, as far as they depend on its version.

    Attributes:
        keys_added_later: The dotted keys that its version did not have.
        earlier_defaults: The names of the defaults with which it began, and that have changed since.
        version_dependent: {dotted key: the value that the run has, or that its version implied}.
    """

    keys_added_later: frozenset[str]
    earlier_defaults: set[str]
    version_dependent: Mapping[str, object]

    @classmethod
    def read(cls, index: Index, run_name: str) -> StoredSettings:
        folder = index.folder / file_names.RUNS / run_name
        try:
            tables = old_formats.tables(tomllib.loads((folder / file_names.EXPERIMENT).read_text("utf-8")))
        except (OSError, ValueError):  # it has not begun, so only the index knows it, and it has no defaults to keep
            differences_from_base = index.unlike.get(run_name, {})
            tables = nest_settings({**index.base, **differences_from_base})
            earlier_defaults = set()
        else:
            changes_known_to_run = StoredRun(folder).environment.get(CHANGED_DEFAULTS, ())
            earlier_defaults = completion.earlier_defaults(tables, changes_known_to_run)
        with_implied_values = completion.complete(tables)
        return cls(
            keys_added_later=completion.absent_settings(tables),
            earlier_defaults=earlier_defaults,
            version_dependent=_version_dependent_settings(with_implied_values),
        )

    def differing_keys(self, experiment: Experiment) -> set[str]:
        """Return the version-dependent settings in which an experiment differs from this run."""
        return set(changed_settings(self.version_dependent, _version_dependent_settings(experiment.model_dump())))


def _version_dependent_settings(tables: Tables) -> dict[str, object]:
    """Return {dotted key: value} of the settings that were added later, or whose values an id does not distinguish."""
    added_later = {each.path: each.value for each in completion.declared_settings(tables) if each.history.since}
    return settings_hashed_as_default(tables) | added_later


def settings_with_history(experiment: Experiment) -> dict[str, object]:
    """Return {dotted key: value} of the settings that some version has added, or has given a new default."""
    tables = completion.with_equivalent_defaults(experiment.model_dump())  # ignores new defaults that mean the same
    return {setting.path: setting.value for setting in completion.declared_settings(tables)}


def nest_settings(settings: Mapping[str, object]) -> Table:
    """Convert {dotted key: value} to nested tables, without the values that are None."""
    tables: Table = {}
    for path, value in settings.items():
        if value is not None:
            tables = put(tables, path, value)
    return tables
