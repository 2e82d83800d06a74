"""Finds the files of a run whose project folder has been moved or copied, or mounted again in another pod.

It also recognises the settings that name the same data by another absolute path, as in a job's scratch folder. Such a
change is allowed wherever all that was read is then compared with a run's hashes (`server/run/resuming/data_files.py`).
`tables` are nested settings.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from glob import iglob
from pathlib import Path
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.files.keys import get, paths
from fedgen.files.shared.outages import exists, is_file, is_folder

FOLDER = "folder"
"""In environment.json: the run's folder at the time when its paths were recorded."""

VOLUME_VERSION = re.compile(r"(?<=/)\.\.\d{4}(_\d\d){5}\.\d+(?=/|$)")
"""Kubernetes keeps the files of a ConfigMap in a folder named by the time, to which the link `..data` leads."""

DATASET = "data.dataset"

INPUT_FILES = (
    "data.partition.path",
    "data.synthetic.generator",
    "model.weights",
    "virtual_time.trace",
    "gossip.topology.path",
)

PATH_IN_OBJECT = (
    "a path inside a lambda or partial cannot move, so keep the first one, as with a link; in a new run, "
    'write dataset = {"name": function, "path": path}'
)

Paths = str | tuple[str, ...]
"""The value of a setting: one path, or one for each client."""


@dataclass(frozen=True)
class Move:
    """The path of a project folder before and after a move."""

    old: Path
    new: Path


def move_of(recorded: str | None, folder: Path) -> Move | None:
    """Infer the move from the recorded and the present folder of a run; None if they are equal, or one is unknown.

    >>> move_of("/cluster/project/runs/one", Path("/laptop/copy/runs/one"))
    Move(old=PosixPath('/cluster/project'), new=PosixPath('/laptop/copy'))
    """
    new = folder.resolve()
    if not recorded or (old := Path(recorded)) == new:
        return None
    while old.name == new.name:
        old, new = old.parent, new.parent
    return Move(old, new)


def _in_this_pod(recorded: str) -> Path:
    """Return a recorded path, or its present one if it was in the ConfigMap of an earlier pod."""
    path, linked = Path(recorded), Path(VOLUME_VERSION.sub("..data", recorded))
    return linked.resolve() if linked != path and exists(linked) else path


def search_path_of(environment: Mapping[str, Any], folder: Path) -> tuple[str, ...]:
    """Return the folders in which the run in this folder now finds its modules and files."""
    move = move_of(environment.get(FOLDER), folder)
    files = [_in_this_pod(source["file"]) for source in (environment.get("code") or {}).values()]

    def located(recorded: Path) -> Path:
        modules = [file.relative_to(recorded) for file in files if file.is_relative_to(recorded)]
        moved = [move.new / recorded.relative_to(move.old)] if move and recorded.is_relative_to(move.old) else []
        # Earlier versions recorded no folder, and a run may have been renamed too.
        places = [*moved, recorded, *(folder.resolve().parents if modules else ())]
        complete = (place for place in places if is_folder(place) and all(is_file(place / each) for each in modules))
        return next(complete, recorded)

    return tuple(str(located(_in_this_pod(str(path)))) for path in environment.get("search_path", ()))


def recorded_sources(environment: Mapping[str, Any], folder: Path) -> dict[str, dict[str, str]]:
    """Return the recorded sources of a run, with the present paths of the files that have moved with it."""
    move = move_of(environment.get(FOLDER), folder)

    def located(file: Path) -> Path:
        moved = move.new / file.relative_to(move.old) if move and file.is_relative_to(move.old) else file
        return moved if is_file(moved) else file

    sources = (environment.get("code") or {}).items()
    return {name: {**source, "file": str(located(_in_this_pod(source["file"])))} for name, source in sources}


def may_name_data(key: str) -> bool:
    """Return whether a dotted key is a parameter of the data set, or names another input file.

    The tokenizer belongs to the model: a run replaces the default one by the model's folder, which is no move.
    """
    is_of_dataset = key.startswith(f"{DATASET}.") and key not in (f"{DATASET}.name", f"{DATASET}.tokenizer")
    return key in INPUT_FILES or is_of_dataset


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


def moved_paths(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return (old, new) for each path of the settings that `find_moves` finds."""
    earlier, moves = texts_in(before), find_moves(before, now)
    return [pair for key in moves for pair in zip(as_tuple(earlier[key]), as_tuple(moves[key]), strict=True)]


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
