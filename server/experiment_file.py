"""Reads and writes experiment files."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from fedgen.errors import SettingError
from fedgen.files import text
from fedgen.files.toml_json import toml_key, toml_value
from fedgen.settings.experiment import Experiment, parse_experiment


def load_experiment(path: str | Path, overrides: Mapping[str, object] | None = None) -> Experiment:
    """Read and validate an experiment file.

    Args:
        path: The TOML file.
        overrides: Values that replace those of the file, by dotted key.

    Returns:
        The experiment.

    Raises:
        SettingError: The file is unreadable or invalid. The message names the key, the expected and the given value.
    """
    return parse_experiment(read_text(path), str(path), overrides)


def read_text(path: str | Path) -> str:
    """The text of the file; raises SettingError if it cannot be read."""
    try:
        return text.read_text(path).content
    except SettingError as error:
        raise SettingError(f"experiment file {error}; `fedgen init` writes a starter") from error


def dump(experiment: Experiment) -> str:
    """The experiment as TOML, with defaults; keys without a value are left out."""
    tables = experiment.model_dump()
    return "\n".join(f"[{name}]\n{''.join(_pairs(keys))}" for name, keys in tables.items())


def pair(key: str, value: object) -> str:
    """A line of TOML."""
    return "".join(_pairs({key: value}))


def _pairs(table: Mapping[str, object]) -> list[str]:
    """Without blanks within brackets: run folders are compared by their bytes."""
    given = {key: value for key, value in table.items() if value is not None}
    return [f"{toml_key(key)} = {toml_value(value, spaced=False)}\n" for key, value in given.items()]
