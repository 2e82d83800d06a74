"""Applies `fedgen.migrations.history` to the tables of an experiment, without importing torch."""

from collections.abc import Collection, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import cache
from typing import Any

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.migrations.history import (
    HISTORY,
    USER_FUNCTION,
    DefaultChanged,
    SettingChange,
    Since,
    changes_of,
)
from fedgen.settings.choice import format_value
from fedgen.settings.names import PART_OF, PARTS_OF, component_kind
from fedgen.settings.predicates import Tables
from fedgen.settings.sections import SECTIONS
from fedgen.settings.stored_parts import read_parts

FROZEN_VERSIONS = ("0.1", "0.2", "0.3", "0.4")
"""The versions whose settings `fedgen.migrations.frozen_hash` covers. Their runs recorded no `changed_defaults`."""


@dataclass(frozen=True)
class SettingHistory:
    """The changes of one setting, with its current default."""

    default: object
    since: Since | None
    changed_defaults: tuple[DefaultChanged, ...]

    @classmethod
    def of(cls, default: object, changes: Sequence[SettingChange]) -> SettingHistory:
        since = next((each for each in changes if isinstance(each, Since)), None)
        return cls(default, since, tuple(each for each in changes if isinstance(each, DefaultChanged)))


@dataclass(frozen=True)
class DeclaredSetting:
    """A setting with a history, and the table that holds or lacks it. In `path`, a wrapper has its name."""

    path: str
    table: Table
    key: str
    history: SettingHistory

    @property
    def value(self) -> Any:
        return self.table.get(self.key)

    def equals(self, value: object) -> bool:
        """Compare as TOML would: a tuple equals a list, but the count 1 is not the fraction 1.0."""
        return format_value(self.value) == format_value(value)

    def value_if_absent(self, tables: Tables) -> object:
        """Return the value that describes a run with these tables from before the setting existed."""
        history = self.history
        if history.since is not None and history.since.where(tables):
            return history.since.before
        return history.changed_defaults[0].before if history.changed_defaults else history.default

    def has_new_default(self, change: DefaultChanged) -> bool:
        return self.equals(self.history.default if change.now is None else change.now)

    def name_of(self, change: DefaultChanged) -> str:
        """Return the name by which a run records that it began after a change of the default."""
        name = f"{self.path} was {format_value(change.before)}"
        first = next(each for each in self.history.changed_defaults if each.before == change.before)
        return name if change.version == first.version else f"{name} until {change.version}"


def declared_settings(tables: Tables, *, imports: bool = True) -> Iterator[DeclaredSetting]:
    """Yield the settings with a history. With `imports`, also those that custom components inherit."""
    for name in SECTIONS:
        if isinstance(table := tables.get(name), dict):
            histories, kinds = _structure_of(name)
            for key, history in histories.items():
                yield DeclaredSetting(f"{name}.{key}", table, key, history)
            for key, kind in kinds.items():
                yield from _in_component(f"{name}.{key}", kind, table.get(key), imports)
    yield from _in_component("model", "model", tables.get("model"), imports)


@cache
def _structure_of(section: str) -> tuple[dict[str, SettingHistory], dict[str, str]]:
    """Return a section's histories and the kinds of its components, each by key."""
    fields = SECTIONS[section].model_fields
    histories = {key: SettingHistory.of(fields[key].default, changes) for key, changes in changes_of(section).items()}
    return histories, {key: kind for key, field in fields.items() if (kind := component_kind(field))}


def _in_component(path: str, kind: str, table: object, imports: bool) -> Iterator[DeclaredSetting]:
    """Yield the declared parameters of a component, or of each one in a list."""
    if isinstance(table, list | tuple):
        for item in table:
            if isinstance(item, dict):
                yield from _in_component(f"{path}.{item.get('name')}", kind, item, imports)
    if not isinstance(table, dict) or not isinstance(name := table.get("name"), str):
        return
    if ":" in name:
        histories = _inherited_histories(kind, name) if imports else {}
    else:
        name = registry.registered_as(kind, name)
        histories = _builtin_histories(kind, name)
    for key, history in histories.items():
        yield DeclaredSetting(f"{path}.{key}", table, key, history)
    for key, type_name in read_parts()["types"].get(kind, {}).get(name, {}).items():
        if type_name.startswith((PART_OF, PARTS_OF)):
            yield from _in_component(f"{path}.{key}", type_name.partition(" ")[2], table.get(key), imports)


@cache
def _builtin_histories(kind: str, name: str) -> dict[str, SettingHistory]:
    defaults = read_parts()["versioned_defaults"].get(kind, {}).get(name, {})  # incomplete until `make reference`
    changes = changes_of(kind, name)
    return {key: SettingHistory.of(defaults[key], changes[key]) for key in changes if key in defaults}


def _inherited_histories(kind: str, name: str) -> dict[str, SettingHistory]:
    """Return the histories of the parameters that a custom component has from fedgen."""
    try:
        component = registry.find(kind, name)
    except SettingError:  # which whoever needs the component reports
        return {}
    if hasattr(component, "user_parameters"):
        fields = registry.parameters(component).model_fields
        added = fields.keys() - set(component.user_parameters)
        changes = changes_of(kind, USER_FUNCTION)
        return {key: SettingHistory.of(fields[key].default, changes[key]) for key in changes if key in added}

    # A dataclass shares the objects of its inherited fields with its base class.
    histories = {}
    for key, field in getattr(component, "__dataclass_fields__", {}).items():
        builtins = {name for change in HISTORY if change.setting == f"{kind}.{key}" for name in change.of}
        for builtin in sorted(builtins - {USER_FUNCTION}):
            if field is getattr(registry.find(kind, builtin), "__dataclass_fields__", {}).get(key):
                histories[key] = _builtin_histories(kind, builtin)[key]
    return histories


def absent_settings(stored: Tables) -> frozenset[str]:
    """Return the paths of the declared settings that are newer than the stored tables."""
    absent = (setting for setting in declared_settings(stored) if setting.value is None)
    return frozenset(each.path for each in absent if each.history.since or each.history.default is not None)


def complete(stored: Tables, *, imports: bool = True) -> Table:
    """Add the declared settings that are newer than a stored run, with the values that describe its behaviour.

    >>> complete({"aggregation": {"rule": {"name": "median"}}})["aggregation"]["scope"]
    'update'
    """
    completed = deepcopy(dict(stored))
    for setting in declared_settings(completed, imports=imports):
        if setting.value is None:
            setting.table[setting.key] = setting.value_if_absent(stored)
    return completed


def without_earlier_values(tables: Tables, absent: Collection[str]) -> Table:
    """Return the tables as a version without the `absent` settings stored them, where these ask for its behaviour."""
    reduced = deepcopy(dict(tables))
    for setting in declared_settings(reduced):
        since = setting.history.since
        is_earlier = setting.equals(setting.value_if_absent(tables)) or (since and setting.equals(since.before))
        if setting.path in absent and is_earlier:
            setting.table.pop(setting.key, None)
    return reduced


def changed_defaults(tables: Tables) -> list[str]:
    """Return what a new run records, so that an earlier default among its settings is known to be the user's choice."""
    return [
        setting.name_of(change)
        for setting in declared_settings(tables)
        for change in setting.history.changed_defaults
        if change.version not in FROZEN_VERSIONS
    ]


def automatic_settings(tables: Tables) -> list[str]:
    """Return the paths of the declared settings whose default a run derives from its other settings."""
    automatic = (each for each in declared_settings(tables) if each.equals("auto"))
    return [each.path for each in automatic if any(map(each.has_new_default, each.history.changed_defaults))]


def earlier_defaults(stored: Tables, recorded: Collection[str]) -> set[str]:
    """Name the defaults with which a run began, and that have changed since. `recorded` is its `changed_defaults`."""
    names = set()
    for setting in declared_settings(stored):
        since = setting.history.since
        if since and setting.value is None and since.version not in FROZEN_VERSIONS:
            names.add(setting.path)
        for change in setting.history.changed_defaults:
            if setting.equals(change.before) and change.where(stored):
                names.add(setting.name_of(change))
            # A study with an even earlier reading has continued with the default of its time, up to that of 0.8.
            is_recent_reading = setting.key == "reading" and tuple(map(int, change.version.split("."))) >= (0, 9)
            if is_recent_reading and (setting.value or 0) < change.before and change.where(stored):  # type: ignore[operator]
                names.add(setting.name_of(change))
    return names - set(recorded)


def with_earlier_defaults(
    tables: Tables, names: Collection[str], chosen: Sequence[str] = (), written: Tables | None = None
) -> Table:
    """Replace today's defaults by the named `earlier_defaults`, except at the paths that the user has `chosen`.

    A value among the `written` tables is a choice too, unless it only asks for the default.
    """
    earlier = deepcopy(dict(tables))
    for setting in declared_settings(earlier):
        if setting.path in chosen or get(written or {}, setting.path) not in (None, "auto", "default"):
            continue
        if setting.path in names and setting.equals(setting.history.default):
            setting.table[setting.key] = setting.value_if_absent(earlier)  # which may follow from those restored
        for change in setting.history.changed_defaults:
            if setting.name_of(change) in names and setting.has_new_default(change):
                setting.table[setting.key] = change.before
    return earlier


def with_equivalent_defaults(tables: Tables) -> Table:
    """Replace each new default by the earlier one, where both mean the same."""
    equivalent = deepcopy(dict(tables))
    for setting in declared_settings(equivalent, imports=False):
        default_after = setting.history.default
        for change in reversed(setting.history.changed_defaults):
            if setting.equals(default_after if change.now is None else change.now) and not change.where(tables):
                setting.table[setting.key] = change.before
            default_after = change.before
    return equivalent


def defaults_that_follow(first: Tables, second: Tables) -> set[str]:
    """Return the paths at which both tables have their default, which is the new one for only one of them."""
    paths = set()
    for affected, other in ((first, second), (second, first)):
        other_values = {setting.path: setting.value for setting in declared_settings(other)}
        for setting in declared_settings(affected):
            for change in setting.history.changed_defaults:
                is_other_default = other_values.get(setting.path) == change.before and not change.where(other)
                if is_other_default and setting.has_new_default(change):
                    paths.add(setting.path)
    return paths
