"""Selects the files of a project that travel: the user's modules, and the small files beside them."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import ModuleType

from pathspec import GitIgnoreSpec

from fedgen.clients.project.imports import SnapshotLoader
from fedgen.custom.origin import is_user_code
from fedgen.server.pools.project import credentials
from fedgen.server.store.file_names import RESOLVED, STUDY

SIZE_LIMIT_BYTES = 16 << 20
"""The most that travels, besides imported modules and the files that `runtime.send` names."""

SMALL_BYTES, FEW_FILES = 4 << 20, 1000
"""The limits for one file, and for one folder without imported modules."""

TOO_LARGE = "it exceeds a size limit"

NO_PROJECT = (RESOLVED, STUDY, "pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
"""Files that mark the folder of a run, a study, a Python environment or a cache."""

IMPORTED = re.compile(r"""(?:\bfrom +(?=[\w.]+ +import)|^\s*import +|import_module\(["'])(\w+)""", re.MULTILINE)
"""Finds the top-level names of the modules that a source file imports."""


def user_module_files() -> Iterator[tuple[str, Path]]:
    """Yield the imported modules that are neither installed nor part of fedgen, dependencies first."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or name in ("__main__", "__mp_main__") or name.partition(".")[0] == "fedgen":
            continue
        if file.endswith(".py") and is_user_code(file) and os.path.isfile(file):
            yield name, Path(os.path.abspath(file))


_FIRST_READ: dict[str, tuple[object, bytes]] = {}
"""The spec of each module, which a reload replaces, and its source when a run first saw it."""


def source_of(name: str, path: Path) -> bytes:
    """Return the source of an imported module as it was first read, as the file may have been edited since."""
    module: ModuleType = sys.modules[name]
    spec = vars(module).get("__spec__") or module
    if isinstance(loader := vars(module).get("__loader__"), SnapshotLoader):
        return loader.source
    if name not in _FIRST_READ or _FIRST_READ[name][0] is not spec:
        _FIRST_READ[name] = spec, path.read_bytes()
    return _FIRST_READ[name][1]


def root_of(name: str, path: Path) -> Path:
    """Return the folder in which a module was found: the parent of its outermost package."""
    depth = name.count(".") + (path.name == "__init__.py")
    return path.parents[min(depth, len(path.parents) - 1)]


@dataclass
class FileSelection:
    """The `files` that travel with their contents, and the reason for each file or folder that is `left_out`."""

    send: Sequence[str]
    files: dict[Path, bytes] = field(default_factory=dict)
    left_out: dict[Path, str] = field(default_factory=dict)
    _bytes: int = 0

    def __post_init__(self) -> None:
        self._ignoring = cache(_rules_for)

    def add_code(self, root: Path, packages: Iterable[str], script: str) -> None:
        """Add the modules of a root, and those of the packages there that they or the script import, even lazily."""
        waiting = {*packages, *IMPORTED.findall(script)}
        seen = set[str]()
        while waiting := waiting - seen:
            seen.add(package := waiting.pop())
            paths = [*root.glob(f"{package}.py"), *(root / package).rglob("*.py")]
            self._add([path for path in paths if not _is_hidden(path, root)], is_imported=True)
            for path in filter(self.files.__contains__, paths):
                waiting.update(IMPORTED.findall(self.files[path].decode("utf-8", "replace")))
        self._add([path for path in sorted(root.glob("*.py")) if not self._is_excluded(path)], is_imported=True)

    def add_neighbours(self, folders: Collection[Path], others: Iterable[Path]) -> None:
        """Add the entries of these folders and the `others`: files first, then small folders, each as a whole."""
        groups = []
        for entry in sorted({*others, *(entry for folder in folders for entry in entries_of(folder))}):
            if entry not in folders and not self._is_excluded(entry):
                groups.append((entry, self._small_tree(entry)))
        for entry, paths in sorted(groups, key=lambda group: (group[0].is_dir(), _size(group[1] or ()))):
            if paths is None or self._bytes + _size(paths) > SIZE_LIMIT_BYTES:
                self.left_out[entry] = TOO_LARGE
            else:
                self._add(paths)

    def add_requested(self, roots: Iterable[Path]) -> None:
        """Add the files and folders that `runtime.send` names, relative to any of these folders."""
        for root in roots:
            for match in (match for pattern in self.send for match in _matches(root, pattern)):
                for path in filter(Path.is_file, [match, *match.rglob("*")]):
                    self.files.setdefault(path, path.read_bytes())
                    self.left_out.pop(path, None)
                self.left_out.pop(match, None)

    def _add(self, paths: Iterable[Path], is_imported: bool = False) -> None:
        for path in paths:
            if path in self.files or not path.is_file():
                continue
            if is_imported and self._bytes + _size([path]) > SIZE_LIMIT_BYTES:
                self.left_out[path] = TOO_LARGE
                continue
            with suppress(OSError):  # the driver cannot read it either
                self.files[path] = path.read_bytes()
                self._bytes += len(self.files[path])

    def _small_tree(self, top: Path) -> list[Path] | None:
        """Return a file, or the files of a folder; None as soon as they exceed a limit."""
        paths, size, waiting = [], 0, [top]
        for count, path in enumerate(waiting):
            if path.is_dir():
                waiting += [entry for entry in entries_of(path) if not self._is_excluded(entry)]
            elif path.is_file() and path not in self.files:
                paths.append(path)
                size += _size([path])
            if size > SMALL_BYTES or max(count, len(waiting)) > FEW_FILES:
                return None
        return paths

    def _is_excluded(self, path: Path) -> bool:
        """Return whether a file or folder is no part of the project, and record the reason if a user may miss it."""
        if path in self.files:
            return False
        if path.name == "__pycache__" or any(os.path.exists(path / marker) for marker in NO_PROJECT):
            return True
        if path.name.startswith("."):
            self.left_out[path] = "it is hidden"
        elif credentials.is_credential_file(path):
            self.left_out[path] = credentials.WHY
        elif _is_ignored(path, self._ignoring(path.parent)):
            self.left_out[path] = ".gitignore names it"
        return path in self.left_out


def entries_of(folder: Path) -> list[Path]:
    """List a folder, but no further than is needed to see that it is too large."""
    with suppress(OSError), os.scandir(folder) as entries:
        return sorted(Path(entry.path) for _, entry in zip(range(10 * FEW_FILES), entries, strict=False))
    return []


def _size(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths)


def _is_hidden(path: Path, root: Path) -> bool:
    return any(part.startswith(".") for part in path.relative_to(root).parts)


def _matches(root: Path, pattern: str) -> list[Path]:
    path = Path(os.path.abspath(root / os.path.expanduser(pattern)))
    return [path] if path.exists() else [*Path(path.anchor).glob(str(path.relative_to(path.anchor)))]


def _rules_for(folder: Path) -> Mapping[Path, GitIgnoreSpec]:
    """Return the .gitignore files that apply to a folder, by their own folders, the nearest first."""
    places = [folder, *folder.parents]
    top = next((index for index, place in enumerate(places) if os.path.exists(place / ".git")), len(places))
    rules = {}
    for place in places[: top + 1]:
        with suppress(OSError, ValueError):
            lines = (place / ".gitignore").read_text("utf-8-sig", "replace").splitlines()
            rules[place] = GitIgnoreSpec.from_lines(lines)
    return rules


def _is_ignored(path: Path, rules: Mapping[Path, GitIgnoreSpec]) -> bool:
    for place, spec in rules.items():
        verdict = spec.check_file(path.relative_to(place).as_posix() + "/" * path.is_dir()).include
        if verdict is not None:
            return verdict
    return False
