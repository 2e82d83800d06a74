"""Recognises the settings that name the same data by another absolute path, as after a move or in a scratch folder.

Such a change is allowed wherever the contents are then compared with a run's hashes. `tables` are nested settings.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from glob import iglob
from pathlib import Path
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.files.keys import get, paths
from fedgen.server.store.moved_project import Move

DATASET = "data.dataset"

INPUT_FILES = (
    "data.partition.path",
    "data.synthetic.generator",
    "model.weights",
    "virtual_time.trace",
    "gossip.topology.path",
)

Paths = str | tuple[str, ...]
"""The value of a setting: one path, or one for each client."""


def may_name_data(key: str) -> bool:
    """Return whether a dotted key is a parameter of the data set, or names another input file."""
    return key in INPUT_FILES or (key.startswith(f"{DATASET}.") and key != f"{DATASET}.name")


def texts_in(tables: Mapping[str, Any]) -> dict[str, Paths]:
    """Return, by dotted key, the texts that may be paths of data."""
    texts: dict[str, Paths] = {}
    for key, value in paths(tables):
        if may_name_data(key) and isinstance(value, str):
            texts[key] = value
        elif may_name_data(key) and isinstance(value, list | tuple) and all(isinstance(each, str) for each in value):
            texts[key] = tuple(value)
    return texts


def as_tuple(value: Paths) -> tuple[str, ...]:
    return (value,) if isinstance(value, str) else value


def is_move(before: Paths, now: Paths) -> bool:
    """Return whether a value has changed, and only from or to absolute paths.

    >>> is_move("/old/rows.csv", "/new/rows.csv"), is_move("age", "weight"), is_move(("/a", "/b"), ("/c",))
    (True, False, False)
    """
    if before == now or type(before) is not type(now) or len(as_tuple(before)) != len(as_tuple(now)):
        return False
    pairs = zip(as_tuple(before), as_tuple(now), strict=True)
    return all(old == new or old.startswith(("/", "~")) or new.startswith(("/", "~")) for old, new in pairs)


def find_moves(before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Paths]:
    """Return {dotted key: its value `now`} of the paths that have moved."""
    earlier = texts_in(before)
    return {key: value for key, value in texts_in(now).items() if key in earlier and is_move(earlier[key], value)}


def with_paths(value: Any, moves: Mapping[str, Paths], key: str = "") -> Any:
    """Return tables, or the value of the setting `key`, with the paths of these dotted keys."""
    if key in moves:
        return moves[key] if isinstance(moves[key], str) else list(moves[key])
    if not moves or not isinstance(value, Mapping):
        return value
    return {name: with_paths(item, moves, f"{key}.{name}" if key else name) for name, item in value.items()}


def as_overrides(tables: Mapping[str, Any], moves: Mapping[str, Paths]) -> Table:
    """Return the overrides that give `tables` these paths. A table by clients is set whole, as names may have dots."""
    keys = {".".join(key.split(".")[:3]) for key in moves}
    return {key: with_paths(get(tables, key), moves, key) for key in sorted(keys)}


def moved_with_project(tables: Mapping[str, Any], move: Move | None) -> dict[str, Paths]:
    """Return {dotted key: present value} of the paths that are gone, and now exist within a run's moved project."""
    if move is None:
        return {}

    def locate(path: str) -> str:
        if not Path(path).is_relative_to(move.old) or _matches_a_file(path):
            return path
        moved = str(move.new / Path(path).relative_to(move.old))
        return moved if _matches_a_file(moved) else path

    before = texts_in(tables)
    now = {key: locate(value) if isinstance(value, str) else tuple(map(locate, value)) for key, value in before.items()}
    return {key: value for key, value in now.items() if value != before[key]}


def _matches_a_file(path: str) -> bool:
    return os.path.exists(path) or any(iglob(path, recursive=True))
