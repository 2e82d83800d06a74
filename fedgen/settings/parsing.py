"""Parses an experiment from TOML text, and the overrides of `--set`."""

import re
import sys
import tomllib
from collections.abc import Mapping
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.custom.object_names import plain_settings
from fedgen.errors import SettingError
from fedgen.files.keys import get, put
from fedgen.files.toml_json import number_in_toml, read_toml
from fedgen.settings.component_tables import merge_value, with_automatic_choices
from fedgen.settings.experiment import Experiment
from fedgen.settings.names import check_names, drop_others


def parse_experiment(
    text: str, source: str = "experiment", overrides: Mapping[str, object] | None = None
) -> Experiment:
    """Parse an experiment from TOML text, replacing dotted keys by `overrides`. Raises SettingError."""
    return single_experiment_of(parse_toml(text, source), source, overrides)


def single_experiment_of(tables: Table, source: str, overrides: Mapping[str, object] | None = None) -> Experiment:
    """Like `experiment_of`, but explain what to do with the tables of a sweep."""
    if "sweep" in tables:
        raise SettingError(
            f"{source} has a table [sweep], which asks for many runs: `fedgen sweep {source}` runs them, `fedgen run "
            f"{source}` the first one"
        )
    return experiment_of(tables, source, overrides)


def parse_toml(text: str, source: str) -> Table:
    """Parse TOML text. Raises SettingError with the source and the line."""
    try:
        return read_toml(text)
    except tomllib.TOMLDecodeError as error:
        instead = number_in_toml(text)
        hint = f"; write {instead}" if instead else ""
        raise SettingError(f"{source} is not valid TOML: {error}{hint}") from error


def experiment_of(tables: Table, source: str, overrides: Mapping[str, object] | None = None) -> Experiment:
    """Build an experiment from tables, after applying `overrides` to them in place. Raises SettingError."""
    tables = with_overrides(tables, source, overrides)
    try:
        return Experiment(**tables)
    except SettingError as error:
        raise SettingError(f"{source}: {error}") from error


def with_overrides(tables: Table, source: str, overrides: Mapping[str, object] | None = None) -> Table:
    """Apply `overrides` in place, each component before its parameters. Checks names early if torch is not imported."""
    changes = plain_settings(overrides or {})
    drop_others(tables, changes, Experiment)
    for path, value in parts_first(changes).items():
        set_in(tables, path, value)
    try:
        if "torch" not in sys.modules:
            check_names(tables, Experiment)
    except SettingError as error:
        raise SettingError(f"{source}: {error}") from error
    return tables


def parse_override(text: str) -> tuple[str, Any]:
    """Parse 'a.b=c' into ('a.b', c). The value is read as TOML, or else as a string.

    >>> parse_override("training.epochs=2"), parse_override("model.name=cnn")
    (('training.epochs', 2), ('model.name', 'cnn'))
    """
    path, value = _split_override(text)
    return path, _value_of(path, value)


def parse_values(text: str) -> tuple[str, list[Any]]:
    """Parse 'a.b=c,d' into ('a.b', [c, d]). Commas inside brackets or quotes do not separate values.

    >>> parse_values("training.optimizer.lr=.01,.1"), parse_values("model.hidden=[64, 32],[128]")
    (('training.optimizer.lr', [0.01, 0.1]), ('model.hidden', [[64, 32], [128]]))
    """
    path, values = _split_override(text)
    pieces, start, depth = [], 0, 0
    for mark in re.finditer(r""""[^"]*"|(?<!\w)'[^']*'|[\[\]{},]""", values):
        depth = max(0, depth + (mark[0] in ("[", "{")) - (mark[0] in ("]", "}")))
        if mark[0] == "," and not depth:
            pieces.append(values[start : mark.start()])
            start = mark.end()
    return path, [_value_of(path, piece.strip()) for piece in (*pieces, values[start:]) if piece] or [""]


def _split_override(text: str) -> tuple[str, str]:
    path, equals, value = text.partition("=")
    if not equals or not path.strip():
        raise SettingError(f"--set {text!r}: expected KEY=VALUE, such as training.epochs=2")
    return path.strip(), value


def _value_of(path: str, text: str) -> Any:
    """Parse a TOML value, or a number such as .1 or 1. that TOML rejects; otherwise return the text."""
    if path in ("label", "experiment.label") and not text.lstrip().startswith(("'", '"')):  # such as 1e-3 or true
        return text
    try:
        return read_toml(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError as error:
        if re.match(r"\s*[\[{]", text) and (instead := number_in_toml(f"value = {text}")):
            raise SettingError(
                f"--set {path}={text}: TOML has digits on both sides of a point; write {instead}"
            ) from error
        if re.fullmatch(r"\s*\{[^=\n]*=.*\}\s*", text):
            raise SettingError(
                f"--set {path}={text} is not a valid TOML table; quote strings, and quote the whole argument for the "
                f"shell: --set '{path}={{name = \"...\"}}'"
            ) from error
        return float(text) if re.fullmatch(r"[+-]?(\.\d+|\d+\.)(e[+-]?\d+)?", text.strip(), re.ASCII) else text


def parts_first(settings: Mapping[str, object]) -> Table:
    """Order settings so that none replaces a table that an earlier one has changed.

    >>> parts_first({"training.optimizer.lr": 0.1, "training.optimizer": "adam"})
    {'training.optimizer': 'adam', 'training.optimizer.lr': 0.1}
    """
    return dict(sorted(settings.items(), key=lambda item: item[0].count(".")))


def set_in(tables: Table, path: str, value: object) -> None:
    """Set a dotted key in place. Setting a parameter turns a component's name into a table."""
    for key in ("optimizer", "schedule"):
        if f"{path}.".startswith(f"training.{key}.") and isinstance(tables.get("training"), dict):
            change = get(put({}, path, value), f"training.{key}")
            tables["training"] = with_automatic_choices(tables["training"], key, change)
    *parents, last = path.split(".")
    if len(parents) == 1:
        value = merge_value(parents[0], last, get(tables, path), value, get(tables, "model.name", ""))
    for name in parents:
        inner = tables.setdefault(name, {})
        if isinstance(inner, str):
            inner = tables[name] = {"name": inner}
        if not isinstance(inner, dict):
            raise SettingError(f"--set {path}: {name} is not a table but {inner!r}")
        tables = inner
    tables[last] = value
