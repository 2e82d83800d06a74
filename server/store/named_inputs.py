"""The record of the files and environment variables that a run's code names, and the comparison of two such records.

Nothing shows whether code reads or writes a file that it names. So a file is an input unless a run has been seen to
write it. If runs have written "ckpt_1.pt", then other files that the code names only as f"ckpt_{round}.pt" are
doubtful: they may come and go, and a change of their contents is reported as unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Protocol


class WatchedFiles(Protocol):
    """The files that the current code names, as they were before a run."""

    @property
    def times(self) -> Mapping[str, float]:
        """{file: when it was modified, in seconds since 1970}."""

    def written_since(self) -> Mapping[str, str]:
        """Return {file: its pattern} of those that a run has created, changed or deleted."""


@dataclass(frozen=True)
class NamedInputs:
    """What the code of a run has named when it began. Files have their paths within the project.

    Attributes:
        files: {file: its hash}.
        patterns: {file: a pattern or its folder}, for those that are not named themselves.
        environment: {a name such as "os.environ['LR']": the hash of its value}.
        written: {file: its pattern, or ""}, for those that have changed while a run was in progress.
    """

    files: Mapping[str, str] = field(default_factory=dict)
    patterns: Mapping[str, str] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    written: Mapping[str, str] = field(default_factory=dict)

    def changed_files(self, other: NamedInputs) -> tuple[set[str], set[str]]:
        """Return the input files that differ, and the doubtful ones."""
        written, patterns = {**self.written, **other.written}, {**self.patterns, **other.patterns}
        differing = _differing(self.files, other.files) - written.keys()
        doubtful = {name for name in differing & patterns.keys() if _names_an_output(patterns[name], name, written)}
        return differing - doubtful, doubtful & self.files.keys() & other.files.keys()

    def changed_environment(self, other: NamedInputs) -> set[str]:
        return _differing(self.environment, other.environment)


def _names_an_output(pattern: str, file: str, written: Mapping[str, str]) -> bool:
    """Return whether the pattern or folder that names a file also covers one that a run has written."""
    if pattern in written.values():
        return True
    if pattern.endswith("/"):
        return any(name.startswith(pattern) for name in written)
    folder = PurePosixPath(file).parent
    return any(path.parent == folder and path.match(pattern) for path in map(PurePosixPath, written))


def _differing(first: Mapping[str, str], second: Mapping[str, str]) -> set[str]:
    return {name for name, _ in first.items() ^ second.items()}
