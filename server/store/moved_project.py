"""Finds the files of a run whose project folder has been moved or copied, or mounted again in another pod."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FOLDER = "folder"
"""In environment.json: the run's folder at the time when its paths were recorded."""

VOLUME_VERSION = re.compile(r"(?<=/)\.\.\d{4}(_\d\d){5}\.\d+(?=/|$)")
"""Kubernetes keeps the files of a ConfigMap in a folder named by the time, to which the link `..data` leads."""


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
    return linked.resolve() if linked != path and linked.exists() else path


def search_path_of(environment: Mapping[str, Any], folder: Path) -> tuple[str, ...]:
    """Return the folders in which the run in this folder now finds its modules and files."""
    move = move_of(environment.get(FOLDER), folder)
    files = [_in_this_pod(source["file"]) for source in (environment.get("code") or {}).values()]

    def located(recorded: Path) -> Path:
        modules = [file.relative_to(recorded) for file in files if file.is_relative_to(recorded)]
        moved = [move.new / recorded.relative_to(move.old)] if move and recorded.is_relative_to(move.old) else []
        # Earlier versions recorded no folder, and a run may have been renamed too.
        places = [*moved, recorded, *(folder.resolve().parents if modules else ())]
        complete = (place for place in places if place.is_dir() and all((place / each).is_file() for each in modules))
        return next(complete, recorded)

    return tuple(str(located(_in_this_pod(str(path)))) for path in environment.get("search_path", ()))


def recorded_sources(environment: Mapping[str, Any], folder: Path) -> dict[str, dict[str, str]]:
    """Return the recorded sources of a run, with the present paths of the files that have moved with it."""
    move = move_of(environment.get(FOLDER), folder)

    def located(file: Path) -> Path:
        moved = move.new / file.relative_to(move.old) if move and file.is_relative_to(move.old) else file
        return moved if moved.is_file() else file

    sources = (environment.get("code") or {}).items()
    return {name: {**source, "file": str(located(_in_this_pod(source["file"])))} for name, source in sources}
