"""The identity of an experiment: a hash that differs whenever the result may, and that a new setting leaves alone."""

from collections.abc import Collection

from fedgen.basics.json_types import Table
from fedgen.files.keys import drop
from fedgen.files.toml_json import storable_tables
from fedgen.migrations import frozen_hash
from fedgen.migrations.apply_history import (
    FROZEN_VERSIONS,
    declared_settings,
    with_equivalent_defaults,
    without_earlier_values,
)
from fedgen.migrations.retired import RetiredValues, with_hashed_switches, with_retired
from fedgen.settings.predicates import Tables
from fedgen.settings.text_encoding import without_encoding


def identity_of(tables: Tables) -> str:
    """Return `Experiment.identity` for the dump of an experiment. Raises SettingError for a value without a hash."""
    try:
        return frozen_hash.digest(decisive_settings(tables))
    except TypeError:
        storable_tables(tables)  # which names the value
        raise


def decisive_settings(tables: Tables) -> Table:
    """Return the settings that affect the result. A later setting is left out at one neutral value."""
    settings = with_hashed_switches(with_equivalent_defaults(without_encoding(tables)))
    settings = drop(settings, "federation.earlier_rounds")  # it belongs to `rounds`
    for setting in declared_settings(settings, imports=False):
        since = setting.history.since
        if since and since.version not in FROZEN_VERSIONS and setting.equals(setting.value_if_absent(tables)):
            setting.table.pop(setting.key, None)  # TOML stores no None
    return frozen_hash.hashed_settings(settings, keep=frozen_hash.settings_hashed_as_default(settings))


def stored_identities(tables: Tables, absent: Collection[str], retired: RetiredValues) -> list[str]:
    """Return the hashes that a version without the `absent` settings, and with these switches, may have stored.

    Different experiments can share the last one, so `settings_hashed_as_default` must be compared too.
    """
    with_switches = with_retired(without_encoding(tables), retired)
    earlier = without_earlier_values(with_equivalent_defaults(with_switches), absent)
    frozen = frozen_hash.hashed_settings(with_hashed_switches(earlier))
    return [*map(frozen_hash.digest, (decisive_settings(with_switches), decisive_settings(earlier), frozen))]
