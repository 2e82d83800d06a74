"""Hashes the files and environment variables that the code of a run names, and notes which files the run uses."""

import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from glob import has_magic
from itertools import takewhile
from pathlib import Path
from time import monotonic
from typing import Any

from fedgen import registry
from fedgen.clients.project.files import CONFIGURATION
from fedgen.custom.analysis.job_environment import JobValues
from fedgen.errors import FedgenError
from fedgen.files.atomic import write_json
from fedgen.files.shared.outages import Unavailable, if_permitted, read_bytes
from fedgen.server.pools.project.files import FEW_FILES, MAX_LIST_BYTES
from fedgen.server.pools.project.layout import ProjectLayout
from fedgen.server.run.resuming.code_mentions import CodeMentions
from fedgen.server.run.resuming.named_files import FileSearch, FoundFiles
from fedgen.server.run.resuming.opened_files import OpenedFiles
from fedgen.server.store import file_names, own_sources
from fedgen.server.store.code_identity import INPUTS, USED_CODE, CodeIdentity
from fedgen.server.store.named_inputs import NamedInputs
from fedgen.server.store.used_code import short_hash
from fedgen.tracking.observer import Observer
from fedgen.tracking.record import RoundRecord

FILE_NAME = re.compile(r"[^*\s]*\w\.[A-Za-z]\w{0,11}")

WATCHING_SHARE = 0.01
"""The share of a run's time that may go into looking for written files."""


class CurrentInputs:
    """What some code names, as it is now. `modules` are the files of that code, and runs go into `runs_folder`.

    Attributes:
        record: The hashes.
        found: The files with their sizes and times, including those that may be credentials, which get no hash.
    """

    def __init__(self, code: CodeMentions, modules: Mapping[str, Path], runs_folder: Path) -> None:
        layout = ProjectLayout.of(modules, [str(folder) for folder in registry.search_folders()], uses_script=True)
        of_code = layout.code_folders[1:]  # without the working directory, from which a run need not be resumed
        folders = [*dict.fromkeys([*sorted(of_code, key=lambda folder: len(folder.parts)), Path.cwd()])]
        job_values = JobValues(map(str, folders))
        search = FileSearch(code.mentions, code.outputs, folders, runs_folder, job_values)
        # Variables and configuration files may name further ones.
        read = set[str]()
        while True:
            variables = code.environment_variables()
            code.mentions.add_strings(variables.values())
            found = search.find()
            files = {name: file for name, file in found.items() if not file.may_be_credential}
            unread = [name for name in files.keys() - read if files[name].path.suffix in CONFIGURATION]
            read.update(unread)
            for name in unread:
                if files[name].size <= MAX_LIST_BYTES and not files[name].pattern:
                    with suppress(OSError):
                        contents = if_permitted(partial(read_bytes, files[name].path), default=b"")
                        code.add_configuration(contents.decode("utf-8", "replace"))
            if not unread:
                break
        self.found = FoundFiles(search, found, dumps=any("dump" in word for word in code.words))
        self.record = NamedInputs(
            files={name: _hash(file.path) for name, file in sorted(files.items())},
            patterns={name: file.pattern for name, file in sorted(files.items()) if file.pattern},
            environment={
                f"os.environ[{name!r}]": short_hash(str(job_values.replace_in(value)))
                for name, value in variables.items()
            },
        )

    @property
    def names_any_file(self) -> bool:
        """Whether the code names a file, which need not exist."""
        return bool(self.found.files) or any(map(FILE_NAME.fullmatch, self.found.search.mentions.strings))

    def describe_crowded(self, written: Mapping[str, str]) -> set[str]:
        """Describe the patterns with too many files to compare, except those of the `written` files."""
        counts = Counter(file.pattern for file in self.found.files.values())
        crowded = {pattern for pattern, count in counts.items() if count > FEW_FILES} - set(written.values())
        return {f"{pattern or 'it'} names more than {FEW_FILES} files" for pattern in crowded}

    def moved_files(self, before: NamedInputs, moves: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Return {recorded name: present name} of the files below the (old, new) paths of moved data.

        A file that the code still names at its old path has not moved.
        """
        # A recorded name ends like the old path, but may be relative, or have a placeholder such as "<temporary>".
        by_ending = {name.rpartition(">/")[2]: name for name in before.files}
        names = {}
        for old, new in ((_fixed_part(old), _fixed_part(new).absolute()) for old, new in moves):
            for name, path in self.found.paths.items():
                if path.is_relative_to(new):
                    earlier = old / path.relative_to(new)
                    endings = (Path(*earlier.parts[start:]).as_posix() for start in range(len(earlier.parts)))
                    names[next(filter(None, map(by_ending.get, endings)), name)] = name
        return {old: new for old, new in names.items() if old == new or old not in self.record.files}

    def like(self, before: NamedInputs) -> NamedInputs:
        """Add what a stored run has read and written, and its files that still exist but are no longer found."""
        paths = {name: self.found.search.locate(name) for name in before.files.keys() - self.record.files.keys()}
        others = {name: _hash(path) for name, path in paths.items() if path}
        patterns = {name: pattern for name, pattern in before.patterns.items() if name in others}
        files = {**self.record.files, **others}
        if forbidden := next((name for name in before.read if files.get(name) == ""), None):
            raise Unavailable(f"{forbidden}, which the run has read, cannot be read now; let this user read it")
        patterns = {**self.record.patterns, **patterns}
        return replace(self.record, files=files, patterns=patterns, written=before.written, read=before.read)


def _fixed_part(pattern: str) -> Path:
    """Return a path up to its first wildcard."""
    return Path(*takewhile(lambda part: not has_magic(part), Path(os.path.expanduser(pattern)).parts))


def _hash(path: Path) -> str:
    with suppress(OSError):  # it was deleted meanwhile
        return if_permitted(lambda: own_sources.hash_file(path)["sha256"][:12], default="")
    return ""


class UsedFiles(Observer):
    """Adds the files that a run reads and writes to its `environment`. It does so early, as the run may be killed."""

    def __init__(self, folder: Path, environment: dict[str, Any], code: CodeIdentity, opened: OpenedFiles) -> None:
        self._opened = opened
        self._folder = folder
        self._environment = environment
        self._found = code.found_files
        self._next_time = 0.0
        self._is_unsaved = False
        self._update_environment()  # with what the trial calls have used

    def round(self, record: RoundRecord) -> None:
        if monotonic() >= self._next_time:
            self._record()

    def end(self, result: object) -> None:
        self._record()

    def _update_environment(self) -> bool:
        """Return whether further files have been read or written."""
        if self._found is None:
            return False
        known = self._environment[USED_CODE][INPUTS]
        read = sorted(self._opened.read.union(known["read"]))
        written = {**self._found.written_since(self._opened.write), **known["written"]}
        has_changed = len(read) > len(known["read"]) or len(written) > len(known["written"])
        known.update(read=read, written=written)
        return has_changed

    def _record(self) -> None:
        began = monotonic()
        with suppress(FedgenError, OSError):  # the run reports an outage, or a folder that cannot be written
            self._is_unsaved |= self._update_environment()
            self._next_time = began + (monotonic() - began) / WATCHING_SHARE
            if self._is_unsaved:
                write_json(self._folder / file_names.ENVIRONMENT, self._environment)
                self._is_unsaved = False
