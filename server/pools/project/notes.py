"""What the user is told about a project's files: which travel, which have changed, and which will be lost."""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from fedgen.basics.notes import Note, Topic, WarningNote
from fedgen.clients.project.files import changed_inputs
from fedgen.clients.project.snapshot import NOTE_PREFIX, ProjectSnapshot
from fedgen.server.formatting import clip_text, format_count, join_words
from fedgen.server.pools.project.files import TOO_LARGE

SENT_FILES = "files that travel"

MOST_NAMES = 50
"""The length at which the other lists are cut."""


def describe_snapshot(snapshot: ProjectSnapshot) -> Iterator[str]:
    """Yield the names, and never the values, of what travels and of what stays."""
    inputs = [file for files in snapshot.inputs.values() for file in files if file.contents is not None]
    values = (each for each in snapshot.variables if each.members is None and not each.path[-1].startswith("__"))
    sent = [each for each in values if each.pickled is not None]
    groups: dict[str, Iterable[object]] = {
        SENT_FILES: sorted({*snapshot.files, *(file.path for file in inputs)}),
        "variables that travel": dict.fromkeys(f"{each.module}.{each.path[0]}" for each in sent),
        "environment variables that travel": snapshot.environment,
    }
    unsent = {**snapshot.left_out, **{each.name: each.why_unsent for each in snapshot.variables if each.why_unsent}}
    for reason in sorted(set(unsent.values())):
        groups[f"left out, as {reason}"] = sorted(name for name in unsent if unsent[name] == reason)
    for title, members in groups.items():
        names = [_shortened(member) for member in members]
        limit = len(names) if title == SENT_FILES else MOST_NAMES
        more = f" and {len(names) - limit} more" if len(names) > limit else ""
        yield f"{title}: {', '.join(names[:limit]) or 'none'}{more}"


def sending_notes(snapshot: ProjectSnapshot) -> Iterator[str]:
    """Say how many files go to a cluster, and which a size limit has left out."""
    inputs = {file.path for files in snapshot.inputs.values() for file in files if file.contents is not None}
    if snapshot.is_remote and (count := len(inputs | snapshot.files.keys())):
        yield Note(
            f"sending {format_count(count, 'file')} to the cluster; `fedgen run FILE --check` or "
            "fedgen.check(experiment) lists them",
            Topic.COMMON,
        )
    too_large = [name for name, reason in snapshot.left_out.items() if reason == TOO_LARGE]
    if too_large:
        yield Topic.PROJECT.warning(
            f"{NOTE_PREFIX}a size limit leaves out {_listed(too_large)}; if workers read these, put them on every node "
            "at the same path, or name them in runtime.send"
        )


def changed_file_warnings(snapshot: ProjectSnapshot) -> Iterator[WarningNote]:
    """On the driver's machine, name the input files that differ from a study's snapshot."""
    for path in changed_inputs(snapshot.files):
        yield Topic.CHANGED_INPUT.warning(
            f"{_listed([path])} has changed since the study began, so its runs may have read different versions; "
            "if they read it, repeat the study in a new folder"
        )


def lost_files_warning(written: Iterable[Path], named: set[str]) -> str:
    """Name the files that differ from those `named` before in more than their numbers, and add them to that set."""
    patterns = {path: re.sub(r"\d+", "0", str(path)) for path in written}
    paths = [path for path, pattern in patterns.items() if pattern not in named]
    named.update(patterns.values())
    if not paths:
        return ""
    return Topic.LOST_FILES.warning(
        f"workers wrote {_listed(paths)} into a temporary copy of your project, so all such files will be lost; write "
        "to an absolute path on a disk that the nodes share"
    )


def _listed(paths: Iterable[str | Path]) -> str:
    return clip_text(join_words(sorted(map(_shortened, paths))))


def _shortened(path: object) -> str:
    return str(path).removeprefix(f"{os.getcwd()}/")
