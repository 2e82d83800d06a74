"""Compares a command that is submitted again, as batch jobs are, with the one that began its run."""

import shlex
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.migrations.stored_toml import stored_tables
from fedgen.server.experiment_file import read_text
from fedgen.server.formatting import join_words
from fedgen.server.store.file_names import ENVIRONMENT, EXPERIMENT, RESOLVED
from fedgen.server.store.moved_project import as_overrides, find_moves, may_name_data, with_paths
from fedgen.server.store.run_folder import read_object
from fedgen.settings.parsing import parse_override
from fedgen.settings.text_encoding import changed_encoding, without_encoding

CHANGEABLE = ("runtime.", "tracking.")
"""The beginnings of keys that every resume may set, so that the run's value need not be the first one."""


def first_overrides(folder: Path) -> dict[str, object]:
    """Return the --set options of the command that began a run; none if they cannot be read."""
    with suppress(SettingError):
        command = read_object(folder / ENVIRONMENT).get("command")
        words = [*map(str, command)] if isinstance(command, list) else []
        given = [value for option, value in pairwise(words) if option == "--set"]
        given += [word.removeprefix("--set=") for word in words if word.startswith("--set=")]
        return dict(map(parse_override, given))
    return {}


def new_overrides(folder: Path, overrides: Mapping[str, object]) -> dict[str, object]:
    """Leave out the overrides with which the run began. Given again, a value such as "auto" would seem a change."""
    first = first_overrides(folder)
    return {
        key: value
        for key, value in overrides.items()
        if key.startswith(CHANGEABLE) or (may_name_data(key) and "/" in str(value)) or (key, value) not in first.items()
    }


def moved_in_file(folder: Path, path: Path) -> Table:
    """Return the overrides for the data whose paths or encoding in an experiment file differ from the run's first."""
    if not (folder / EXPERIMENT).is_file():
        return {}
    first, given = (stored_tables(read_text(each), str(each)) for each in (folder / EXPERIMENT, path))
    return as_overrides(given, find_moves(first, given)) | changed_encoding(first, given)


def check_same_file(folder: Path, path: Path, overrides: Mapping[str, object]) -> list[str]:
    """Raise SettingError unless the run began with this experiment file. Return notes on overrides that are missing."""
    stored = [folder / name for name in (EXPERIMENT, RESOLVED) if (folder / name).is_file()]
    given, *known = (without_encoding(stored_tables(read_text(each), str(each))) for each in (path, *stored))
    if known and not any(with_paths(given, find_moves(given, tables)) == tables for tables in known):
        tables = [f"[{name}]" for name in given | known[0] if given.get(name) != known[0].get(name)]
        raise SettingError(
            f"{path} differs in {join_words(tables)} from the file with which {folder} began; name a new folder, or "
            f"resume with the old file, {shlex.quote(str(stored[0]))}, and --set for what may change"
        )
    missing = [key for key in first_overrides(folder) if key not in overrides]
    return (
        [f"the command differs from the first one, whose --set of {join_words(missing)} still holds"] if missing else []
    )
