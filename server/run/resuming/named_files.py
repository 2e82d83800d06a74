"""Finds the files that the code of a run names, and watches which of them the run writes.

A file counts if its name, or a pattern for it, is among the strings, as are the names of the folders that lead to it. A
folder counts as a whole if none of its files is named, as in `from_pretrained("my_model")`.
"""

import os
import re
from collections import Counter
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path

from fedgen.basics.sharing import credentials
from fedgen.custom.analysis.job_environment import JobValues
from fedgen.files.folders import data_folder
from fedgen.files.shared.outages import if_permitted, is_file, is_folder, status_of
from fedgen.machine.linux import SYSTEM_FOLDERS
from fedgen.server.pools.project.files import FEW_FILES, NO_PROJECT, entries_of
from fedgen.server.pools.project.layout import is_general_folder
from fedgen.server.pools.project.mentions import Mentions
from fedgen.server.store.file_names import MODEL, STUDY
from fedgen.server.store.named_inputs import TENSOR_FILES

LOG = re.compile(r"(^|[\W_])(logs?(\.(txt|csv|tsv|jsonl?))?|out|err)$|\.log\.\d+$", re.IGNORECASE)
"""The names of logs, which the script may also write before and after its runs."""

OUTPUT_FOLDER = re.compile(r"(fig(ure)?|log|out(put)?|plot|result|run)s?([\W_].*)?|wandb|mlruns", re.IGNORECASE)

EDITED_BY_HAND = (".cfg", ".conf", ".ini", ".toml", ".yaml", ".yml")


@dataclass(frozen=True)
class NamedFile:
    """A file with its size and time. `pattern` is the pattern or folder that names it, or "" for its own name.

    If it `may_be_credential`, its contents must not be read.
    """

    path: Path
    pattern: str
    size: int
    modified_ns: int
    may_be_credential: bool


@dataclass(frozen=True)
class FileSearch:
    """Where to look for the files that some `mentions` name.

    Attributes:
        outputs: The names of the files that the code only writes. They are left out, unless a pattern names them.
        folders: The folders of the project's code. A file is called by its path below the first one that holds it.
        runs_folder: The folder that holds the run's folder.
    """

    mentions: Mentions
    outputs: Container[str]
    folders: Sequence[Path]
    runs_folder: Path
    job_values: JobValues

    def find(self) -> dict[str, NamedFile]:
        """Return the files that exist now. Of a pattern with too many, the result has one more than `FEW_FILES`."""
        files: dict[str, NamedFile] = {}
        counts = Counter[str]()
        for path, pattern in self._named_paths():
            is_output = path.name in self.outputs and not self.mentions.pattern_for(path)
            if is_output or counts[pattern] > FEW_FILES:
                continue
            name = self._name_of(path)
            if name in files and files[name].path != path:  # another folder has a file of the same name
                name = str(self.job_values.replace_in(str(path)))
            if name not in files or not pattern:
                status = if_permitted(partial(status_of, path), default=None)
                if status and status.st_size:  # an empty file is a lock or a marker, which has nothing to read
                    counts[pattern] += name not in files
                    files[name] = NamedFile(path, pattern, status.st_size, status.st_mtime_ns, _may_be_credential(name))
        return files

    def locate(self, name: str) -> Path | None:
        """Return the file that was recorded under this name, if it still exists. Raises Unavailable."""
        return next(filter(is_file, (folder / name for folder in self.folders)), None)

    def _name_of(self, path: Path) -> str:
        for folder in self.folders:
            if path.is_relative_to(folder):
                return path.relative_to(folder).as_posix()
        return str(self.job_values.replace_in(str(path)))

    def _named_paths(self) -> Iterator[tuple[Path, str]]:
        for folder in self.folders:
            yield from self._files_in(folder, is_named=False)
        for string in sorted(self.mentions.strings):
            if string.startswith(("/", "~/", "../")) and not string.startswith(SYSTEM_FOLDERS) and "\0" not in string:
                paths = (os.path.abspath(folder / os.path.expanduser(string)) for folder in self.folders)
                for path in map(Path, dict.fromkeys(paths)):
                    if path not in self.folders and not is_general_folder(path):
                        yield from self._files_at(path, pattern="")

    def _files_in(self, folder: Path, is_named: bool) -> Iterator[tuple[Path, str]]:
        """Yield the named files below a folder. A pattern such as "*.pt" is enough only if the folder `is_named`."""
        for entry in entries_of(folder):
            pattern = self.mentions.pattern_for(entry)
            is_specific = bool(pattern) and (is_named or not pattern.startswith("*"))
            if self.mentions.has_name(entry.name) or (pattern and self.mentions.has_name(entry.stem)):
                yield from self._files_at(entry, pattern="")
            elif is_specific and (re.search("[./]", pattern) or os.path.isdir(entry)):  # f"loss_{name}" names no plot
                yield from self._files_at(entry, pattern)

    def _files_at(self, path: Path, pattern: str) -> Iterator[tuple[Path, str]]:
        """Yield a named file, or the files of a named folder."""
        if _is_file(path):
            if not _is_log(path):
                yield path, pattern
        elif if_permitted(partial(is_folder, path), default=False) and not self._is_own_study(path):
            named = [(file, inner or pattern) for file, inner in self._files_in(path, is_named=True)]
            yield from named or ((file, f"{self._name_of(path)}/") for file in self._whole_folder(path))

    def _is_own_study(self, folder: Path) -> bool:
        return self.runs_folder.is_relative_to(folder.resolve()) and os.path.exists(folder / STUDY)

    def _whole_folder(self, top: Path) -> list[Path]:
        """Return the files of a folder of the project, or none if it is one of code, of data sets or of outputs."""
        is_in_project = any(map(top.is_relative_to, self.folders))
        holds_runs = self.runs_folder.is_relative_to(top.resolve()) or top.resolve() == data_folder(None)
        if not is_in_project or holds_runs or OUTPUT_FOLDER.fullmatch(top.name):
            return []
        if any(os.path.exists(top / marker) for marker in NO_PROJECT):
            return [top / MODEL]  # which is what code loads from the folder of an earlier run
        files = list(islice(files_below(top), FEW_FILES + 1))
        is_package = any(file.suffix == ".py" for file in files) and not os.path.exists(top / "config.json")
        return [] if is_package else files


def files_below(top: Path) -> Iterator[Path]:
    """Yield the files of a folder, except hidden ones, logs, and those of runs."""
    for folder, subfolders, names in os.walk(top):
        if not set(names).isdisjoint(NO_PROJECT):
            subfolders.clear()
            continue
        subfolders[:] = sorted(name for name in subfolders if not name.startswith((".", "__")))
        paths = (Path(folder, name) for name in sorted(names) if not name.startswith("."))
        yield from (path for path in paths if _is_file(path) and not _is_log(path))


def _is_file(path: Path) -> bool:
    return if_permitted(partial(is_file, path), default=False)


def _is_log(path: Path) -> bool:
    return LOG.search(path.name) is not None or path.parent.name == "logs"


def _may_be_credential(name: str) -> bool:
    """Return whether a file, or a folder that leads to it, is named like a credential."""
    return any(
        path.name.startswith(".env") or (path.suffix not in TENSOR_FILES and credentials.is_credential_file(path))
        for path in (Path(name), *Path(name).parents)
    )


@dataclass(frozen=True)
class FoundFiles:
    """The `files` that a `search` has found before a run. Code that `dumps` may write configuration files."""

    search: FileSearch
    files: Mapping[str, NamedFile]
    dumps: bool

    @property
    def paths(self) -> dict[str, Path]:
        return {name: file.path for name, file in self.files.items() if not file.may_be_credential}

    @property
    def times(self) -> dict[str, float]:
        return {name: file.modified_ns / 1e9 for name, file in self.files.items()}

    def written_since(self, opened_to_write: Collection[str] = ()) -> dict[str, str]:
        """Return {file: its pattern} of those that are new, changed or gone, except those edited by hand."""
        now = self.search.find()
        written = {}
        for name, file in {**self.files, **now}.items():
            may_be_edited = name in self.files and file.path.suffix in EDITED_BY_HAND
            is_edited = may_be_edited and not self.dumps and name not in opened_to_write
            if not is_edited and (name not in self.files or _has_changed(self.files[name])):
                written[name] = file.pattern
        return written


def _has_changed(file: NamedFile) -> bool:
    status = if_permitted(partial(status_of, file.path), default=None)
    return status is None or (status.st_size, status.st_mtime_ns) != (file.size, file.modified_ns)
