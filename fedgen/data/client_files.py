"""The setting `path` of a data set that takes one file or folder for each client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

from pydantic import Field

from fedgen.data.vision.image_folders import split_of
from fedgen.errors import SettingError
from fedgen.files.folders import locate

KEY = "data.dataset.path"

Name = Annotated[str, Field(min_length=1)]

ClientPaths = Annotated[
    Name | Annotated[list[Name], Field(min_length=1)] | Annotated[dict[Name, Name], Field(min_length=1)],
    Field(
        description="file or folder, in the data directory or beside the experiment file; or one for each client, as "
        "a list or as a table by the clients' names"
    ),
]


def client_paths(folder: Path, paths: Sequence[str] | Mapping[str, str]) -> dict[str, Path]:
    """Locate the path of each client. Those of a list are named by their stems, or if these repeat, as written."""
    if not isinstance(paths, Mapping):
        stems = [Path(path).stem for path in paths]
        if split := next(filter(split_of, stems), None) if len({*stems}) == len(stems) else None:
            raise SettingError(
                f"{KEY}: each path is one client, and {split!r} is named like a split; name a test table as "
                "data.dataset.test, or the image folder that holds the splits as the path; name clients in a table, "
                'path = { north = "...", south = "..." }'
            )
        names = stems if len({*stems}) == len(stems) else paths
        if len({*names}) < len(names):
            raise SettingError(f"{KEY} lists a path twice; give each client its own")
        paths = dict(zip(names, paths, strict=True))
    return {name: locate(folder, path, KEY) for name, path in paths.items()}


def common_name(paths: str | Sequence[str] | Mapping[str, str]) -> str:
    """Return the name by which messages refer to the data of all clients."""
    if isinstance(paths, str):
        return paths
    parents = {Path(path).parent.name for path in (paths.values() if isinstance(paths, Mapping) else paths)}
    return (len(parents) == 1 and parents.pop()) or "clients"
