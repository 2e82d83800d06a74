"""Finds the settings that differ between runs, comparing values rather than their printed form."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from enum import Enum
from typing import Any

from pydantic import BaseModel

from fedgen.files.keys import drop, get, put
from fedgen.settings import completion, sections
from fedgen.settings.choice import name_of
from fedgen.settings.frozen_hash import LATER
from fedgen.settings.idle import OF_MODE
from fedgen.settings.names import set_parameters

Config = Mapping[str, Any]
"""The settings of a run, as nested tables."""


SEED = "experiment.seed"
IGNORED = ("runtime.", "tracking.", "experiment.name", "experiment.label")
"""Prefixes of the settings that do not affect results."""

DERIVED = ("training.block", "training.engine", "aggregation.slice", "model.output_kind")
"""Settings that are derived from others if they are "auto"."""

BY_MODE: Mapping[str, Mapping[str, object]] = {
    "training.keep_optimizer": {"star": False, "gossip": True},
    "aggregation.weights": {"star": "samples", "gossip": "equal"},
}
"""The defaults of settings that depend on federation.mode."""


class Unset(Enum):
    """The placeholder for a setting that does not apply to a run, such as the cohort in gossip."""

    UNSET = "-"


UNSET = Unset.UNSET


def as_hashable(value: Any) -> Hashable:
    """Return a hashable key for a value. 1, 1.0 and true differ; a component without parameters equals its name.

    >>> as_hashable(1) == as_hashable(True), as_hashable({"name": "mean"}) == as_hashable("mean")
    (False, True)
    """
    match value:
        case bool() | int() | float():
            return type(value).__name__, value
        case Mapping():
            items = {key: item for key, item in value.items() if item is not None}
            if items.keys() == {"name"}:
                return as_hashable(items["name"])
            return frozenset((key, as_hashable(item)) for key, item in items.items())
        case list() | tuple():
            return "list", tuple(map(as_hashable, value))
    return value if isinstance(value, Hashable) else repr(value)


def result_affecting_settings(table: Mapping[str, object], above: str = "") -> dict[str, object]:
    """Return {dotted key: value} of all settings that may affect a result."""
    settings: dict[str, object] = {}
    for key, value in table.items():
        path = f"{above}{key}"
        if isinstance(value, Mapping):
            settings |= result_affecting_settings(value, f"{path}.")
        elif not path.startswith(IGNORED):
            settings[path] = value
    return settings


def differing(configs: Sequence[Mapping[str, object]], also: Collection[str] = ()) -> dict[str, list[object]]:
    """Return {dotted key: its value in each run} for the settings that differ between runs, and for those in `also`.

    A component's parameters are separate keys if all runs have the same component, or components that all have these
    parameters. A setting that does not apply to a run is `UNSET`, which does not count as a difference.
    """
    configs = complete([unset_other_modes(config) for config in configs])
    columns: dict[str, list[object]] = {}
    _add_differing(configs, "", columns)
    for key in also:
        values = [name_of(get(config, key)) for config in configs]
        is_covered = any(_covers(other, known, key) for other, known in columns.items())
        is_set = any(value is not None and value is not UNSET for value in values)
        if is_set and not is_covered:
            columns[key] = values
    modes = [_mode(config) for config in configs]
    known = {
        key: values
        for key, values in columns.items()
        if not key.startswith(IGNORED) and (key in also or not _is_mode_default(key, values, modes))
    }
    return {key: values for key, values in known.items() if key not in DERIVED} or known


def hide_automatic(
    columns: Mapping[str, list[object]], automatic: Sequence[Collection[str]]
) -> dict[str, list[object]]:
    """Show each run's `automatic` settings as "auto", so that values which only follow others divide no group.

    >>> hide_automatic({"samples": [1, 2], "lr": [0.01, 0.02]}, [["lr"], ["lr"]])
    {'samples': [1, 2]}
    """
    shown = {}
    for key, values in columns.items():
        pairs = zip(values, automatic, strict=True)
        as_written = ["auto" if key in keys and value is not UNSET else value for value, keys in pairs]
        if as_written == values or any(value not in ("auto", UNSET) for value in as_written):
            shown[key] = as_written
    return shown if shown.keys() - {SEED} else dict(columns)


def is_within(key: str, above: str) -> bool:
    """Return whether a key is the setting `above` or one of its parameters.

    >>> is_within("training.optimizer.lr", "training.optimizer"), is_within("data.clients", "data.client")
    (True, False)
    """
    return f"{key}.".startswith(f"{above}.")


def _mode(config: Mapping[str, object]) -> str:
    return str(get(config, "federation.mode") or "star")


def _is_mode_default(key: str, values: Sequence[object], modes: Sequence[str]) -> bool:
    """Return whether every run has the default of its mode."""
    defaults = BY_MODE.get(key)
    return defaults is not None and all(value == defaults.get(mode) for value, mode in zip(values, modes, strict=True))


def unset_other_modes(config: Mapping[str, object]) -> dict[str, object]:
    """Mark the settings of other modes as `UNSET`. Faults that are set also apply to server-based runs."""
    modes = {"a star"}
    if _mode(config) == "gossip":
        modes = {"gossip", *(["gossip in virtual time"] if get(config, "gossip.clock") == "events" else [])}
    settings = _copy_tables(config)
    faulty = any(get(config, f"faults.{key}") for key in ("loss", "late", "churn"))
    for path in (path for mode, paths in OF_MODE.items() if mode not in modes for path in paths):
        section, key = path.split(".")
        table = settings.get(section)
        if isinstance(table, dict) and not (section == "faults" and faulty):
            table[key] = UNSET
    training = settings.get("training")
    if isinstance(training, dict) and not {"epochs", "steps"} & training.keys():  # a method without local training
        training |= dict.fromkeys(("epochs", "steps", "keep_optimizer"), UNSET)
    return settings


def _covers(key: str, values: Sequence[object], other: str) -> bool:
    """Return whether the values of `key` already include those of the setting `other`."""
    inner = other.removeprefix(f"{key}.")
    return key == other or (inner != other and any(isinstance(value, Mapping) and inner in value for value in values))


def _add_differing(tables: Sequence[Mapping[str, object]], above: str, by_key: dict[str, list[object]]) -> None:
    """Add the differing keys of these tables to `by_key`. A table is empty if it does not apply to its run."""
    for key in dict.fromkeys(key for table in tables for key in table):
        values = [table.get(key) if table or not above else UNSET for table in tables]
        settings = [value for value in values if value is not UNSET]
        if len({as_hashable(value) for value in settings}) < 2:
            continue
        parts = [value for value in settings if isinstance(value, Mapping)]
        section = not above and key != "model"
        same_part = len(parts) == len(settings) and len({str(part.get("name")) for part in parts}) == 1
        if parts and (section or same_part):
            _add_differing([value if isinstance(value, Mapping) else {} for value in values], f"{above}{key}.", by_key)
        else:
            differing_parameters = _differing_within(parts)
            common = {
                name: [value[name] if isinstance(value, Mapping) else UNSET for value in values]
                for name in (_differing_in_all(parts) if len(parts) == len(settings) else ())
            }
            by_key[f"{above}{key}"] = [
                *map(_explicit_parameters, _without_common(values, differing_parameters, common))
            ]
            by_key |= {f"{above}{key}.{name}": of_runs for name, of_runs in common.items()}


def _explicit_parameters(value: object) -> object:
    """Reduce a list of components, such as wrappers, to their non-default parameters."""
    if not isinstance(value, list | tuple):
        return value
    return [set_parameters(part) if isinstance(part, Mapping) else part for part in value]


def _differing_in_all(parts: Sequence[Mapping[str, object]]) -> list[str]:
    """Return the parameters that all of these components have, with different values."""
    shared = [key for key in parts[0] if key != "name" and all(key in part for part in parts)]
    return [key for key in shared if len({as_hashable(part[key]) for part in parts}) > 1]


def _differing_within(parts: Sequence[Mapping[str, object]]) -> dict[object, list[str]]:
    """Return {component name: the parameters that differ between the components of that name}."""
    by_name: dict[object, list[Mapping[str, object]]] = {}
    for part in parts:
        by_name.setdefault(part.get("name"), []).append(part)
    parameters = {}
    for name, same in by_name.items():
        keys = dict.fromkeys(key for part in same for key in part)
        parameters[name] = [key for key in keys if len({as_hashable(part.get(key)) for part in same}) > 1]
    return parameters


def _without_common(
    values: Sequence[object], parameters: Mapping[object, Collection[str]], shared: Collection[str]
) -> list[object]:
    """Reduce each component to its name and its differing `parameters`, without the `shared` ones."""
    return [
        {
            key: item
            for key, item in value.items()
            if key == "name" or (key in parameters[value.get("name")] and key not in shared)
        }
        if isinstance(value, Mapping)
        else value
        for value in values
    ]


def complete_settings(configs: Sequence[Config], data: Sequence[str]) -> list[Config]:
    """Fill in the keys and component parameters that only some of the runs have.

    `data` has the hash of each run's samples. A missing `reading` (the version of the data reader) is taken from
    another run with the same hash, or else is 1.
    """
    completed: list[Config] = [*complete([_copy_tables(_with_earlier_behaviour(config)) for config in configs])]
    for path in LATER:
        above, _, key = path.rpartition(".")
        if "." not in above:
            continue
        parts = [part if isinstance(part := get(config, above), Mapping) else {} for config in completed]
        names = {part["name"] for part in parts if key in part}
        known = {sha256: part[key] for part, sha256 in zip(parts, data, strict=True) if key in part}
        for index, part in enumerate(parts):
            if part.get("name") in names and key not in part:
                value = known.get(data[index], 1) if key == "reading" else LATER[path][0]
                completed[index] = put(completed[index], path, value)
    return completed


def _with_earlier_behaviour(config: Config) -> Config:
    """Add settings that were introduced after a run began, with the values that describe its behaviour.

    `model.output_kind` is dropped if it is any kind of logits, so that these do not count as a difference.
    """
    config = completion.with_equivalent_defaults(completion.complete(config, imports=False))
    is_plain = get(config, "model.output_kind") in LATER["model.output_kind"]
    return drop(config, "model.output_kind") if is_plain else config


def complete(configs: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Add the defaults of keys that only some runs have, such as those of another version of fedgen."""
    names = dict.fromkeys(name for config in configs for name, table in config.items() if isinstance(table, Mapping))
    for section in names:
        tables = [config.setdefault(section, {}) for config in configs]
        for key in dict.fromkeys(key for table in tables for key in table):
            lacking = [table for table in tables if key not in table]
            default = _default(section, key) if lacking else None
            for table in lacking if default is not None else ():
                table[key] = default
    return list(configs)


def _default(section: str, key: str) -> Any:
    """Return the default of a setting, or None if it has no simple one."""
    table = vars(sections).get(f"{section.title().replace('_', '')}Section")
    field = None if table is None else table.model_fields.get(key)
    value = None if field is None else field.default
    if isinstance(value, BaseModel):
        return value.model_dump(exclude_none=True)
    return value if isinstance(value, bool | int | float | str | tuple) else None


def _copy_tables(config: Config) -> dict[str, Any]:
    return {name: dict(table) if isinstance(table, Mapping) else table for name, table in config.items()}
