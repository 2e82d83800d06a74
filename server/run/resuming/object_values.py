"""Names the values, such as a timestamped folder, by which a Python object differs from the one that a run began with.

An object's reference is one hash of everything in it, so a run also records a hash of each text and number by its name.
"""

import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import date
from pathlib import PurePath
from typing import Any

from fedgen.basics.sharing import credentials
from fedgen.custom import objects
from fedgen.custom.analysis.object_graph import ValueGraph
from fedgen.custom.analysis.reachable_code import find_reach
from fedgen.server.run.resuming.named_outputs import held_values
from fedgen.server.store.code_identity import CodeChanges
from fedgen.server.store.used_code import short_hash

PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"

MOST_VALUES = 1000
"""An object with more names, as in a vocabulary, gets no record."""


def hash_values_in(reference: str) -> dict[str, str]:
    """Return {name: hash} of the texts and numbers that an object holds or reads, except credentials."""
    held = objects.lookup(reference)
    if held is None:
        return {}
    secrets = set(map(os.fsdecode, credentials.values_in_environment(send=())))
    values = defaultdict[str, set[str]](set)
    for key, value in held_values(find_reach([held.value], graph=ValueGraph())):
        name = str(key).strip(".[]'")  # the fields that are read of options have keys such as ".lr"
        is_named = name.isidentifier() and not name.startswith("__")
        is_plain = is_named and isinstance(value, str | PurePath | int | float | date)
        if is_plain and value not in secrets and not credentials.is_credential(name, value):
            values[name].add(repr(value))
    if len(values) > MOST_VALUES:
        return {}
    return {name: short_hash(repr(sorted(texts))) for name, texts in sorted(values.items())}


@dataclass(frozen=True)
class ChangedObject:
    """The setting `key` had the object `stored`, and has `current`, in which the values with these `names` differ.

    Without names, its hash covers the bytecode of another version of `python`.
    """

    key: str
    stored: str
    current: str
    names: frozenset[str]
    python: str

    def describe(self, since: str) -> str:
        if not self.names:
            return f"{self.key}: may have changed since {since}, as objects of Python {self.python} cannot be compared"
        return f"{self.key}: {CodeChanges(self.names).describe_changed(since)}"

    def accept(self) -> None:
        """Let the stored reference mean the current object."""
        if held := objects.lookup(self.current):
            held.add_alias(self.stored)


def other_python(environment: Mapping[str, Any]) -> str:
    """Return the version of Python that began a run, such as "3.11", or "" if this process has the same."""
    version = str(environment.get("python", "")).rpartition(".")[0]
    return "" if version == PYTHON_VERSION else version


def find_changed_objects(
    settings: object, stored_settings: object, stored_values: Mapping[str, Mapping[str, str]], python: str
) -> Iterator[ChangedObject]:
    """Yield the objects that take the place of a stored one of the same function or class, but have other values.

    If another version of `python` has hashed the stored ones, equal values are yielded too.
    """
    current, stored = (
        [(key.removesuffix(".name"), reference) for key, reference in objects.references_in(each)]
        for each in (settings, stored_settings)
    )
    gone = [each for each in stored if each[1] not in {reference for _, reference in current}]
    for key, reference in (each for each in current if each not in stored):
        earlier = next((old for old_key, old in gone if old_key == key and have_same_name(old, reference)), None)
        if earlier is None:
            continue
        gone.remove((key, earlier))
        names = changed_values(reference, stored_values.get(earlier, {}))
        if names or python:
            yield ChangedObject(key, earlier, reference, names, python)


def have_same_name(first: str, second: str) -> bool:
    """Return whether two references differ at most in the hashes with which they end."""
    return first.rpartition("-")[0] == second.rpartition("-")[0]


def changed_values(reference: str, before: Mapping[str, str]) -> frozenset[str]:
    """Return the names of the values that an object had `before`, and that differ now."""
    now = hash_values_in(reference)
    return frozenset(name for name in before.keys() & now.keys() if before[name] != now[name])
