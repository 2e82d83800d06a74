"""Keys of the experiment file that were moved or renamed: the old ones work, and a note gives the new ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic
from fedgen.errors import SettingError
from fedgen.files.keys import ABSENT, drop, get, put
from fedgen.old_names import RENAMED_KEYS, warn

_FROM_FEDERATION: Mapping[str, tuple[str, ...]] = {
    "gossip": ("topology", "mixing", "keep", "protocol", "seed_agreement", "clock"),
    "virtual_time": ("training_ticks", "stragglers", "slowdown", "delay", "inbox", "age_decay"),
    "faults": ("loss", "churn", "churn_rounds", "away"),
}

MOVED: Mapping[str, str] = {
    f"federation.{key}": RENAMED_KEYS.get(f"{table}.{key}", f"{table}.{key}")
    for table, keys in _FROM_FEDERATION.items()
    for key in keys
} | RENAMED_KEYS
"""Old path -> new path."""

HOMES = tuple(_FROM_FEDERATION)
"""The tables that have them now."""

Tables = Table
"""The tables of an experiment, as mappings or checked sections."""


@dataclass(frozen=True)
class OldKeys:
    """The old keys with which an experiment was written. `idle` has the values of those without effect in its mode."""

    keys: tuple[str, ...] = ()
    idle: Mapping[str, Any] = field(default_factory=dict)

    def notes(self) -> Iterator[str]:
        for old in self.keys:
            advice = " and has no effect in this mode; leave it out" if old in self.idle else "; write it there"
            yield Topic.LEGACY.warning(f"{old} is now {MOVED[old]}{advice}")

    def named(self, line: str) -> str:
        """A complaint that begins with a new key, with the old one that was written."""
        old = next(
            (old for old in self.keys if line.startswith(tuple(f"{MOVED[old]}{end}" for end in (":", ".", " =")))), ""
        )
        return f"{old}, now {line}" if old else line

    def restored(self, tables: Tables, changed: Mapping[str, object]) -> Tables:
        """Move the tables' values back to the old keys. `changed` holds the keys that have been set since."""
        tables = _as_tables(tables) if self.keys else tables
        for old in self.keys:
            new = MOVED[old]
            if old in self.idle and get(changed, new, ABSENT) is ABSENT:
                tables = put(drop(tables, new), old, self.idle[old])
            elif (value := get(tables, new, ABSENT)) is not ABSENT:
                tables = put(drop(tables, new), old, value)
        return tables


class ReadWhereTheyWere:
    """A section whose old keys can still be read: `experiment.federation.topology`."""

    if not TYPE_CHECKING:  # other names stay errors

        def __getattr__(self, name: str) -> Any:
            own = type(self).__name__.removesuffix("Section").lower()
            table, _, key = MOVED.get(f"{own}.{name}", "").partition(".")
            section = self if table == own else vars(self).get("_beside", {}).get(table)
            if section is None:
                return super().__getattr__(name)
            warn(f"{own}.{name}", f"{table}.{key}")
            return getattr(section, key)


def beside(federation: BaseModel, tables: Mapping[str, BaseModel]) -> BaseModel:
    """The section, which gets the values of keys that have moved from the other tables of its experiment."""
    own = federation.model_copy()
    vars(own)["_beside"] = tables
    return own


def move_old_keys(tables: Tables) -> tuple[Tables, tuple[str, ...]]:
    """Move every old key to its new place. Return the tables and the old keys that they had."""
    old = tuple(path for path in MOVED if get(tables, path, ABSENT) is not ABSENT)
    tables = _as_tables(tables) if old else tables
    for path in old:
        value = get(tables, path)
        check_old_and_new_keys_agree({path: value, MOVED[path]: get(tables, MOVED[path], value)})
        tables = put(drop(tables, path), MOVED[path], value)
    return tables, old


def migrate_keys(tables: Tables, has_faults: Callable[[Tables], bool] = lambda _: False) -> tuple[Tables, OldKeys]:
    """Move old keys, and drop those without effect in the mode. `has_faults` says if [faults] apply to a star too."""
    tables, old = move_old_keys(tables)
    idle = {path: get(tables, MOVED[path]) for path in old if not _counts(path, tables, has_faults)}
    for path in idle:
        tables = drop(tables, MOVED[path])
    return tables, OldKeys(old, idle)


def check_old_and_new_keys_agree(settings: Mapping[str, object]) -> None:
    """Raise SettingError if an old dotted key and its new one have different values."""
    for old in (old for old in MOVED if old in settings):
        for other in (key for key in settings if MOVED.get(key, key) == MOVED[old]):
            if _plain(settings[old]) != _plain(settings[other]):
                relation = "another old" if other in MOVED else "its new"
                raise SettingError(
                    f"{old} = {settings[old]!r}, but {other} = {settings[other]!r}, which is {relation} name; keep one "
                    "of them"
                )


def to_current_key(path: str) -> str:
    """The dotted key as it is written now.

    >>> to_current_key("federation.topology.degree"), to_current_key("federation.rounds")
    ('gossip.topology.degree', 'federation.rounds')
    """
    old = _key_of(path)
    return f"{MOVED[old]}{path[len(old) :]}" if old in MOVED else path


def old_keys(paths: Iterable[str]) -> tuple[str, ...]:
    """The old ones of the keys that these paths begin with.

    >>> old_keys(["federation.topology.degree", "federation.rounds"])
    ('federation.topology',)
    """
    found = set(map(_key_of, paths))
    return tuple(old for old in MOVED if old in found)


def place_in(tables: Tables, path: str) -> tuple[Tables, str]:
    """Tables in which a key can be set, and its dotted path there: the old one where any of both has it."""
    new = _key_of(to_current_key(path))
    present = [key for key in (*MOVED, new) if MOVED.get(key, key) == new and get(tables, key, ABSENT) is not ABSENT]
    old = next((key for key in (*present, _key_of(path)) if key in MOVED), "")
    if not old:
        return tables, path
    for key in present:
        tables = put(drop(tables, key), old, get(tables, key))
    return tables, f"{old}{to_current_key(path)[len(new) :]}"


def _key_of(path: str) -> str:
    return ".".join(path.split(".")[:2])


def _counts(old: str, tables: Tables, has_faults: Callable[[Tables], bool]) -> bool:
    """Return whether an old key has an effect in the mode of the tables. Earlier releases ignored it otherwise."""
    if old in ("federation.clock", *RENAMED_KEYS) or (MOVED[old].startswith("faults.") and has_faults(tables)):
        return True
    virtual_time = get(tables, "gossip.clock") == "events"
    return get(tables, "federation.mode") == "gossip" and (virtual_time or not MOVED[old].startswith("virtual_time."))


def _as_tables(tables: Tables) -> Tables:
    """Convert the validated sections that have or get old keys to tables of their set keys."""
    return {
        name: {key: getattr(table, key) for key in table.model_fields_set}
        if name in ("federation", *HOMES) and isinstance(table, BaseModel)
        else table
        for name, table in tables.items()
    }


def _plain(value: object) -> Any:
    """A value in the form in which two are compared: a part as its table, a tuple as a list."""
    if isinstance(value, BaseModel):
        return value.model_dump()
    return {"name": value} if isinstance(value, str) else list(value) if isinstance(value, tuple) else value
