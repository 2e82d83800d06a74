"""The settings of a data set that take one file or folder for each client."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Self

from pydantic import Field

from fedgen.basics.amounts import note_unused
from fedgen.data.vision.image_decoding import visible
from fedgen.data.vision.image_folders import split_of
from fedgen.errors import SettingError
from fedgen.files.folders import expand_pattern, locate

KEY = "data.dataset.path"

Name = Annotated[str, Field(min_length=1)]

Paths = Name | Annotated[list[Name], Field(min_length=1)] | Annotated[dict[Name, Name], Field(min_length=1)]

ClientPaths = Annotated[
    Paths,
    Field(
        description="file or folder, in the data directory or beside the experiment file; or one for each client, as "
        "a list or as a table by the clients' names"
    ),
]


@dataclass(frozen=True)
class ClientFiles:
    """The file of each client, and notes on other files in their folder."""

    files: Mapping[str, Path]
    remarks: tuple[str, ...] = ()

    @classmethod
    def find(
        cls,
        folder: Path,
        paths: str | Sequence[str] | Mapping[str, str],
        key: str,
        suffixes: tuple[str, ...],
        is_test: Callable[[Path], bool],
    ) -> Self | None:
        """Find the files that the setting `key` lists, or those of its pattern or folder. None for a single file.

        A pattern and a folder leave out the test files, and a folder also those without one of the `suffixes`.
        """
        if not isinstance(paths, str):
            return cls(client_paths(folder, paths, key))
        if matches := expand_pattern(folder, paths, key):
            kept = [match for match in matches if not is_test(locate(folder, match, key))]
            if not kept:
                raise SettingError(f"{key} = {paths!r} matches only files of data.dataset.test; name other ones")
            return cls(client_paths(folder, kept, key))
        if not (home := locate(folder, paths, key)).is_dir():
            return None
        entries = [entry for entry in visible(home) if not is_test(entry)]
        files = [
            entry
            for entry in entries
            if entry.name.lower().removesuffix(".gz").endswith(suffixes) and not entry.name.startswith("~$")
        ]
        if not files:
            raise SettingError(
                f"{home} is a folder without tables or records; expected a file per client ({', '.join(suffixes)})"
            )
        others = sorted({entry.name for entry in entries} - {file.name for file in files})
        return cls(client_paths(folder, [*map(str, files)], key), note_unused(home.name, "files", others))


def client_paths(folder: Path, paths: Sequence[str] | Mapping[str, str], key: str = KEY) -> dict[str, Path]:
    """Locate the path of each client. Those of a list are named by their stems, or if these repeat, as written."""
    if not isinstance(paths, Mapping):
        stems = [Path(path).stem for path in paths]
        has_distinct_stems = len({*stems}) == len(stems)
        if has_distinct_stems:
            _check_no_splits(stems, key)
        names = stems if has_distinct_stems else paths
        if len({*names}) < len(names):
            raise SettingError(f"{key} lists a path twice; give each client its own")
        paths = dict(zip(names, paths, strict=True))
    return {name: locate(folder, path, key) for name, path in paths.items()}


def _check_no_splits(stems: Sequence[str], key: str) -> None:
    """Refuse a client that is named like a split, unless the setting is for that split, as `train` is."""
    setting = key.rpartition(".")[2]
    expected = {"train": ("", "train"), "test": ("", "test", "val")}.get(setting, ("",))
    if split := next((stem for stem in stems if split_of(stem) not in expected), None):
        remedy = "name a test table as data.dataset.test, or the image folder that holds the splits as the path"
        if key != KEY:
            remedy = 'give data.dataset.train and data.dataset.test a pattern each, such as "data/train_*.json"'
        raise SettingError(
            f"{key}: each path is one client, and {split!r} is named like a split; {remedy}; name clients in a table, "
            f'{setting} = {{ north = "...", south = "..." }}'
        )


def common_name(paths: str | Sequence[str] | Mapping[str, str]) -> str:
    """Return the name by which messages refer to the data of all clients."""
    if isinstance(paths, str):
        return paths
    parents = {Path(path).parent.name for path in (paths.values() if isinstance(paths, Mapping) else paths)}
    return (len(parents) == 1 and parents.pop()) or "clients"
