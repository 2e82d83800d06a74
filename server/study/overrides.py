"""Reads and changes the table [sweep] as it was written, before it is validated."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.server.compare.labels import ends_in
from fedgen.server.study.table import flat
from fedgen.settings.experiment import parts_first, set_in
from fedgen.settings.old_keys import check_agreement, new_path

VARYING = ("grid", "zip", "list", "random")
"""The keys of [sweep] whose tables define what varies."""


def settings_of(sweep: Mapping[str, object]) -> Iterator[str]:
    """Yield the dotted keys, as written, of all settings that a file's table [sweep] names."""
    yield from _keys_in(sweep, [*VARYING, "skip"])
    for rule in _as_tables(sweep.get("when")):
        yield from _keys_in(rule, ["case", "set"])
    yield from _keys_in(sweep, ["labels"])


def override_sweep(
    tables: Mapping[str, Any], values: Mapping[str, Sequence[object]], seeds: int | Sequence[int] | None = None
) -> Table:
    """Apply `--set` and `--seeds` to a file's tables: a single value is set, and several vary (except in [sweep])."""
    changed = deepcopy({"sweep": {}, **tables})
    overrides = {}
    for key, choices in values.items():
        if key.startswith("sweep."):
            set_in(changed, key, choices[0] if len(choices) == 1 else list(choices))
        else:
            overrides[key] = choices
    check_agreement(overrides)
    fixed = {key: choices[0] for key, choices in overrides.items() if len(choices) == 1}

    # An override takes the place of the values that the file lists for its setting.
    sweep = dict(changed.pop("sweep"))
    _stop_varying(sweep, set(map(new_path, overrides)))
    _stop_comparing(sweep, set(map(new_path, fixed)))
    sweep = {key: value for key, value in sweep.items() if value is not None}

    # A component that varies would replace a parameter that is set, so such a parameter joins the grid too.
    varying_prefixes = tuple(f"{new_path(key)}." for key in _keys_in(sweep, VARYING))
    grid = {}
    for key, choices in overrides.items():
        if len(choices) > 1 or new_path(key).startswith(varying_prefixes):
            grid[key] = list(choices)
    sweep["grid"] = {**sweep.get("grid", {}), **grid}
    if seeds is not None:
        sweep["seeds"] = seeds
    for key, value in parts_first(fixed).items():
        if key not in grid:
            set_in(changed, key, value)
    return {**changed, "sweep": sweep}


def _stop_varying(sweep: Table, keys: Collection[str]) -> None:
    """Remove these dotted keys from what varies, in place. A single table without settings becomes None."""
    for name in VARYING:
        remaining = []
        for table in _as_tables(sweep.get(name)):
            remaining.append({key: value for key, value in flat(table) if new_path(key) not in keys})
        if not remaining:
            continue
        with_settings = [table for table in remaining if table.keys() - {"count", "seed"}]  # the keys of `random`
        if not isinstance(sweep[name], list):
            sweep[name] = with_settings[0] if with_settings else None
        elif name == "list" and with_settings:
            sweep[name] = remaining  # an empty case is still a run
        else:
            sweep[name] = with_settings


def _stop_comparing(sweep: Table, keys: Collection[str]) -> None:
    """Remove these dotted keys from select, rows and columns, in place. What has lost its purpose becomes None."""
    select = sweep.get("select")
    if isinstance(select, Mapping) and isinstance(select.get("over"), list):
        over = [key for key in select["over"] if new_path(key) not in keys]
        sweep["select"] = {**select, "over": over} if over else None
    for side in ("rows", "columns"):
        for suffix in str(sweep.get(side) or "").split("+"):
            if any(ends_in(key, new_path(suffix.strip())) for key in keys):
                sweep[side] = None


def _keys_in(parent: Mapping[str, object], names: Sequence[str]) -> Iterator[str]:
    """Yield the dotted keys of the tables that `parent` has under these names."""
    for name in names:
        for table in _as_tables(parent.get(name)):
            yield from dict(flat(table))


def _as_tables(value: object) -> list[Mapping[str, object]]:
    """Return one or several tables as a list. Other values are left out here, and refused later."""
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, Mapping)]
