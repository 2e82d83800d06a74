"""The project's files on a node: those of its own that equal the driver's, or else a private copy of them.

The copy has the driver's absolute paths below a temporary folder. Its folders link to the node's own versions of the
files that did not travel.
"""

import os
import re
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from hashlib import file_digest
from pathlib import Path, PurePath

import numpy as np

from fedgen.basics.arrays import Array
from fedgen.clients.project.private_folder import has_private_folder, private_folder

CONFIGURATION = (".cfg", ".conf", ".gin", ".ini", ".json", ".json5", ".jsonnet", ".toml", ".yaml", ".yml")
"""The suffixes of configuration files."""

OUTPUT = re.compile(r"checkpoint|ckpt|^(fig|log|out|plot|result|run|save)", re.IGNORECASE)
"""The names of output folders, which a node needs even if their files stay behind."""


@dataclass(frozen=True)
class ProjectFile:
    """A file of the driver at the time `read_ns`."""

    contents: bytes = field(repr=False)
    read_ns: int


@dataclass(frozen=True)
class InputFile:
    """A file that a setting names, such as the start weights. Its `contents` are uint8[s], or None if they stay."""

    path: Path
    sha256: str
    contents: Array | None = field(default=None, repr=False)

    def is_here(self) -> bool:
        return self.path.is_file() and hash_file(self.path) == self.sha256


def hash_file(path: Path) -> str:
    status = path.stat()
    return _hash_version(path, status.st_ino, status.st_size, status.st_mtime_ns)


@cache
def _hash_version(path: Path, *version: int) -> str:
    with path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()


_unpacked: list[Path] = []
"""The driver's folders that this process reads from its copy."""

_written_ns: dict[Path, int] = {}
"""The modification time of each file in the copy, when it was unpacked or last reported."""


def copy_of(path: Path) -> Path:
    """Return the place of one of the driver's paths in the private copy."""
    return private_folder() / "files" / path.relative_to(path.anchor)


def is_in_copy(path: Path) -> bool:
    return has_private_folder() and path.is_relative_to(private_folder())


def relocate[Name: (str, PurePath, Path)](name: Name) -> Name:
    """Return where this process finds a path of the driver. Other texts are returned unchanged."""
    if _unpacked and any(PurePath(name).is_relative_to(folder) for folder in _unpacked):
        return type(name)(f"{copy_of(Path('/'))}{name}")
    return name


def driver_path[Name: (str, PurePath, Path)](name: Name) -> Name:
    """Invert `relocate`."""
    if _unpacked and str(name).startswith(prefix := f"{copy_of(Path('/'))}/"):
        return type(name)(str(name)[len(prefix) - 1 :])
    return name


def remove_copy() -> None:
    if has_private_folder():
        shutil.rmtree(copy_of(Path("/")), ignore_errors=True)
    _unpacked.clear()
    _written_ns.clear()


def take_written_files() -> list[Path]:
    """Return the files that were written in the copy since the last call."""
    written = []
    for folder, _, names in os.walk(copy_of(Path("/"))) if _unpacked else ():
        for path in (Path(folder, name) for name in names):
            with suppress(FileNotFoundError):
                is_output = not path.is_symlink() and path.stat().st_size > 0
                if is_output and _written_ns.get(path) != path.stat().st_mtime_ns:
                    _written_ns[path] = path.stat().st_mtime_ns
                    written.append(path)
    return written


def add_folders_and_links(folders: Iterable[Path], links: Mapping[Path, Path]) -> None:
    """Create the driver's output folders, and its {link: target} for the targets that this machine has."""
    for link, target in links.items():
        with suppress(OSError):  # this machine has its own
            if relocate(link) != link and relocate(target).exists():
                relocate(link).symlink_to(relocate(target))
    for folder in folders:
        with suppress(OSError):
            relocate(folder).mkdir(parents=True)


def changed_inputs(files: Mapping[Path, ProjectFile]) -> list[Path]:
    """Return the files that this machine lacks or has otherwise, except for code and those in output folders."""
    inputs = (path for path in files if path.suffix != ".py" and not OUTPUT.search(path.parent.name))
    return [path for path in inputs if _differs(path, files[path])]


def lacking_files(files: Mapping[Path, ProjectFile], inodes: Mapping[Path, int]) -> set[Path]:
    """Return the files that this machine lacks or has otherwise, unless they have changed since the snapshot."""
    return {path for path, file in files.items() if _differs(path, file) and not _is_newer(path, file, inodes)}


def _is_newer(path: Path, file: ProjectFile, inodes: Mapping[Path, int]) -> bool:
    """Return whether a file was rewritten after it was read, or was replaced or deleted on the driver's own disk."""
    place = next(filter(os.path.exists, [path, *path.parents]))
    if place == path:
        is_shared = _is_shared(path.parent, inodes)
        return (place.stat().st_ctime_ns if is_shared else place.stat().st_mtime_ns) > file.read_ns
    return _is_shared(place, inodes) and place.stat().st_mtime_ns > file.read_ns


def _is_shared(folder: Path, inodes: Mapping[Path, int]) -> bool:
    return os.path.isdir(folder) and folder.stat().st_ino == inodes.get(folder)


def shared_data_folders(files: Iterable[Path], inodes: Mapping[Path, int], lacking: Collection[Path]) -> set[Path]:
    """Return the folders without code that this machine shares with the driver, such as a mount within the project."""
    copied = {folder for path in files if path.suffix == ".py" or path in lacking for folder in path.parents}
    return {folder for folder in inodes.keys() - copied if _is_shared(folder, inodes)}


def _differs(path: Path, file: ProjectFile) -> bool:
    """Code is served from the snapshot anyway, and a log that has grown since is the same file."""
    try:
        status = path.stat()
        if path.suffix == ".py":
            return False
        if status.st_mtime_ns <= file.read_ns or path.suffix in CONFIGURATION:
            return status.st_size != len(file.contents) or path.read_bytes() != file.contents
        with path.open("rb") as opened:
            return opened.read(len(file.contents)) != file.contents
    except OSError:
        return True


def unpack(files: Mapping[Path, ProjectFile], folders: Mapping[Path, Sequence[Path]]) -> None:
    """Copy the files of {driver's folder: this machine's versions of it}, and link to the other files of those."""
    _unpacked.extend(folders)
    written = {path for path in files if any(path.is_relative_to(folder) for folder in folders)}
    for path in written:
        _write(path, files[path].contents)
    parents = {*folders, *(parent for path in written for parent in path.parents)}
    for parent in sorted(parents):
        copy_of(parent).mkdir(parents=True, exist_ok=True)
    for parent in sorted(parents):
        _link_others(parent, parent)  # also above the folders, so that "../data" is found
    for folder, versions in folders.items():
        for version in versions:
            for parent in (each for each in parents if each.is_relative_to(folder)):
                _link_others(parent, version / parent.relative_to(folder))


def _link_others(parent: Path, version: Path) -> None:
    with suppress(OSError):  # this machine has no such folder
        for entry in version.iterdir():
            with suppress(FileExistsError):
                (copy_of(parent) / entry.name).symlink_to(entry)


def _write(path: Path, contents: bytes) -> None:
    copy_of(path).parent.mkdir(parents=True, exist_ok=True)
    copy_of(path).write_bytes(contents)
    _written_ns[copy_of(path)] = copy_of(path).stat().st_mtime_ns


def input_copy(path: Path) -> Path:
    """Return the place to which `unpack_inputs` writes one of the driver's paths."""
    return private_folder() / "inputs" / path.relative_to(path.anchor)


def unpack_inputs(files: Iterable[InputFile]) -> None:
    for file in files:
        assert file.contents is not None
        input_copy(file.path).parent.mkdir(parents=True, exist_ok=True)
        np.asarray(file.contents).tofile(input_copy(file.path))


def remove_inputs() -> None:
    if has_private_folder():
        shutil.rmtree(private_folder() / "inputs", ignore_errors=True)
