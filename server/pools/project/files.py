"""Selects the files of a project that travel: its code, and the small files that the code names."""

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import islice
from pathlib import Path

from pathspec import GitIgnoreSpec

from fedgen.basics.sharing import credentials
from fedgen.basics.sharing.masking import line_of_key
from fedgen.clients.project.files import CONFIGURATION, OUTPUT
from fedgen.custom.origin import is_user_code
from fedgen.files.shared.outages import if_permitted, reading
from fedgen.server.pools.project.layout import ProjectLayout, is_general_folder
from fedgen.server.pools.project.mentions import Mentions
from fedgen.server.store.file_names import RESOLVED, STUDY

SIZE_LIMIT_BYTES = 16 << 20
"""The most that travels, besides imported modules and the files that `runtime.send` names."""

SMALL_BYTES, FEW_FILES = 4 << 20, 1000
"""The limits for one file, and for one folder without imported modules."""

TOO_LARGE = "it exceeds a size limit"
UNNAMED = "your code does not name it"

MAX_VISITED = 20_000
"""The number of entries after which a search for code ends, as a project may hold millions of samples."""

MAX_NAMED_MODULES = 100
"""Of the modules that only strings name, so many are searched for the names of files."""

LISTS = (*CONFIGURATION, ".csv", ".txt")
MAX_LIST_BYTES = 256 << 10
"""Files with these suffixes, and up to this size, may name further files."""

CONFIGURATION_FOLDER = re.compile(r"cfg|conf(?!id)|experiment|option|param|preset|recipe|setting", re.IGNORECASE)

PLACEHOLDERS = {".gitignore", ".gitkeep", ".keep"}
"""Files that keep an empty folder in a repository."""

NO_PROJECT = (RESOLVED, STUDY, "pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
"""Files that mark the folder of a run, a study, a Python environment or a cache."""

IMPORTED = re.compile(r"""(?:\bfrom +(?=[\w.]+ +import)|^[^\S\n]*import +|import_module\(["'])(\w+)""", re.MULTILINE)
"""Finds the top-level names of the modules that a source file imports."""


@dataclass
class FileSelection:
    """The `files` that travel with their contents, and the reason for each file or folder that is `left_out`.

    The `output_folders` travel without their files, and of the symbolic `links` only their targets' names do.
    """

    send: Sequence[str]
    files: dict[Path, bytes] = field(default_factory=dict)
    left_out: dict[Path, str] = field(default_factory=dict)
    output_folders: list[Path] = field(default_factory=list)
    links: dict[Path, Path] = field(default_factory=dict)
    _bytes: int = 0

    def __post_init__(self) -> None:
        self._ignoring = cache(_rules_for)

    def add_imported_code(self, folder: Path, packages: Iterable[str], script: str) -> None:
        """Add these modules and packages of a folder, and those there that they or the script import, even lazily."""
        waiting = {*packages, *IMPORTED.findall(script)}
        seen = set[str]()
        while waiting := waiting - seen:
            seen.add(package := waiting.pop())
            paths = [folder / f"{package}.py"]
            if not os.path.isfile(paths[0]) or os.path.isfile(folder / package / "__init__.py"):
                paths = list(_code_below(folder / package, lambda path: path.name.startswith(".")))
            self._add(paths, has_limit=True)
            for path in filter(self.files.__contains__, paths):
                waiting.update(IMPORTED.findall(self.files[path].decode("utf-8", "replace")))

    def add_configuration(self, layout: ProjectLayout, mentions: Mentions) -> Mentions:
        """Add the configuration files that are named themselves, and return their words."""
        words = Mentions()
        for folder in layout.code_folders:
            named = named_files_below(folder, mentions, self.is_excluded)
            for path in (path for path in named if path.suffix in CONFIGURATION):
                if os.path.isfile(path) and _size([path]) <= MAX_LIST_BYTES:
                    self._add([path], has_limit=True)
                    words.add_text(self.files.get(path, b""))
        return words

    def add_project(self, layout: ProjectLayout, mentions: Mentions) -> None:
        """Add the code of the root, and the files that are named. These, and modules that are named, may name more."""
        tops = [top for top in dict.fromkeys([*layout.import_folders, layout.root]) if not is_general_folder(top)]
        code = [path for top in tops for path in top.glob("*.py") if not self.is_excluded(path)]
        if layout.root in tops:
            code += _code_below(layout.root, lambda path: self.is_excluded(path) or _is_library_folder(path))
        folders = set(layout.code_folders)
        read: set[Path] = set()
        while True:
            modules = list(islice(mentions.named_modules(code), MAX_NAMED_MODULES))
            self._add(modules, has_limit=True)
            folders.update(path.parent for path in modules)
            self._add_named(folders, layout.folders_up_to_root - folders, mentions)
            unread = ({path for path in self.files if path.suffix in LISTS} | (self.files.keys() & modules)) - read
            if not unread:
                break
            read |= unread
            for path in unread:
                if path.suffix == ".py":
                    mentions.add_named_module(self.files[path])
                elif len(self.files[path]) <= MAX_LIST_BYTES:
                    mentions.add_text(self.files[path], only_paths=path.suffix not in CONFIGURATION)
        self._add_unimported(code)
        self._record_others(folders | layout.folders_up_to_root, mentions)

    def _add_unimported(self, code: Iterable[Path]) -> None:
        """Add the scripts that nothing is known to import, except those with a key."""
        others = [path for path in code if path not in self.files]
        self._add(others, has_limit=True)
        for path in others:
            if line_of_key(self.files.get(path, b"")):
                del self.files[path]
                self.left_out[path] = credentials.WHY

    def _add_named(self, code_folders: Collection[Path], outer_folders: Collection[Path], mentions: Mentions) -> None:
        """Add the named entries of the folders: files first, then small folders, each as a whole.

        Outer folders give only configuration files, and a home folder only the files that are named themselves.
        """
        folders = {*code_folders, *outer_folders}
        entries: list[Path] = []
        for folder in sorted(folders):
            if is_general_folder(folder):
                entries += named_files_below(folder, mentions, self.is_excluded)
            else:
                named = filter(mentions.names, entries_of(folder))
                entries += [entry for entry in named if entry not in folders and not self.is_excluded(entry)]
        groups = {entry: self._small_tree(entry) for entry in entries}
        for entry in sorted(groups, key=lambda entry: (entry.is_dir(), _size(groups[entry] or ()))):
            paths = groups[entry]
            if entry.parent in outer_folders:
                paths = [path for path in paths or () if _is_configuration(path, entry.parent, mentions)]
            if paths is None or self._bytes + _size(paths) > SIZE_LIMIT_BYTES:
                self.left_out[entry] = TOO_LARGE
            else:
                self._add(paths)

    def _record_others(self, folders: Collection[Path], mentions: Mentions) -> None:
        """Record the output folders and the links in these folders, and why their other entries stay behind."""
        sent = {place for path in self.files for place in (path, *path.parents)}
        for entry in sorted(entry for folder in folders for entry in entries_of(folder)):
            is_named = mentions.names(entry, exactly=True)
            if entry in folders or entry.name == "__pycache__" or (not is_named and is_general_folder(entry.parent)):
                continue
            if entry.name == ".project-root":  # by which rootutils finds the root
                self.files[entry] = b""
                self.left_out.pop(entry, None)
                continue
            if is_named and entry.is_symlink():
                self.links[entry] = entry.resolve()
            if os.path.isdir(entry) and (is_named or not entry.name.startswith(".")):
                self.output_folders += _output_folders_in(entry, mentions)
            if entry not in sent and not self.is_excluded(entry):
                self.left_out[entry] = "it is neither code nor configuration" if is_named else UNNAMED

    def add_requested(self, roots: Iterable[Path]) -> None:
        """Add the files and folders that `runtime.send` names, relative to any of these folders."""
        for root in roots:
            for match in (match for pattern in self.send for match in _matches(root, pattern)):
                for path in filter(Path.is_file, [match, *match.rglob("*")]):
                    self.files.setdefault(path, path.read_bytes())
                    self.left_out.pop(path, None)
                self.left_out.pop(match, None)

    def _add(self, paths: Iterable[Path], has_limit: bool = False) -> None:
        for path in paths:
            if path in self.files or not os.path.isfile(path):
                continue
            if has_limit and self._bytes + _size([path]) > SIZE_LIMIT_BYTES:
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
                waiting += [entry for entry in entries_of(path) if not self.is_excluded(entry)]
            elif path.is_file() and path not in self.files:
                paths.append(path)
                size += _size([path])
            if size > SMALL_BYTES or max(count, len(waiting)) > FEW_FILES:
                return None
        return paths

    def is_excluded(self, path: Path) -> bool:
        """Return whether a file or folder is no part of the project, and record the reason if a user may miss it."""
        if path in self.files:
            return False
        is_marked = os.path.isdir(path) and any(os.path.exists(path / marker) for marker in NO_PROJECT)
        if is_marked or path.name == "__pycache__":
            return True
        if path.name.startswith("."):
            self.left_out[path] = "it is hidden"
        elif credentials.is_credential_file(path):
            self.left_out[path] = credentials.WHY
        elif _is_ignored(path, self._ignoring(path.parent)):
            self.left_out[path] = ".gitignore names it"
        else:
            return self.left_out.get(path) == TOO_LARGE
        return True


def entries_of(folder: Path) -> list[Path]:
    """List a folder, but no further than is needed to see that it is too large."""

    def scan() -> list[Path]:
        with os.scandir(folder) as entries:
            return sorted(Path(entry.path) for _, entry in zip(range(10 * FEW_FILES), entries, strict=False))

    with suppress(OSError):  # there is no such folder
        return if_permitted(lambda: reading(folder, scan), default=[])
    return []


def _size(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths)


def _is_configuration(path: Path, top: Path, mentions: Mentions) -> bool:
    """JSON is as often data, so it must be named itself, or lie in a folder such as "configs" below `top`."""
    if path.suffix == ".json":
        return mentions.names(path) or bool(CONFIGURATION_FOLDER.search(str(path.relative_to(top))))
    return path.suffix in CONFIGURATION


def named_files_below(folder: Path, mentions: Mentions, is_excluded: Callable[[Path], bool]) -> Iterator[Path]:
    """Yield the files whose own names are mentioned, as are those of the folders that lead to them."""
    for entry in entries_of(folder):
        if mentions.names(entry, exactly=True) and not is_excluded(entry):
            yield from named_files_below(entry, mentions, is_excluded) if os.path.isdir(entry) else [entry]


def _is_library_folder(path: Path) -> bool:
    """Return whether this is an installed package within the project, such as fedgen in its own repository."""
    return path.suffix != ".py" and not is_user_code(str(path))


def _code_below(top: Path, is_excluded: Callable[[Path], bool]) -> Iterator[Path]:
    """Yield the Python files below a folder, the nearest first. A crowded folder is taken for one of samples."""
    visited = 0
    folders = [top]
    for folder in folders:  # which grows in the loop
        entries = []
        with suppress(OSError), os.scandir(folder) as listing:
            entries = sorted(islice(listing, FEW_FILES + 1), key=lambda entry: entry.name)
        visited += len(entries)
        for entry in entries:
            may_be_package = len(entries) <= FEW_FILES and entry.is_dir(follow_symlinks=False)
            if may_be_package and not is_excluded(Path(entry.path)):
                folders.append(Path(entry.path))
            elif entry.name.endswith(".py") and not is_excluded(Path(entry.path)):
                yield Path(entry.path)
        if visited > MAX_VISITED:
            return


def _output_folders_in(top: Path, mentions: Mentions) -> list[Path]:
    """Return the empty folders in a named one, and all of them if it is named like an output folder."""
    if not mentions.names(top):
        return [top] if all(entry.name in PLACEHOLDERS for entry in entries_of(top)) else []
    is_output = OUTPUT.search(top.name)
    found, visited = [], 0
    for folder, subfolders, names in os.walk(top):
        if is_output or PLACEHOLDERS.issuperset([*subfolders, *names]):
            found.append(Path(folder))
        if not set(names).isdisjoint(NO_PROJECT):
            subfolders.clear()
        visited += 1 + len(names)
        if visited > MAX_VISITED:
            break
    return found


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
