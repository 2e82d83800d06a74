"""Reads and changes the table [sweep] as it was written, before it is validated.

Keys may still have deprecated names here, so they are compared through `to_current_key`, which gives the current name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.server.compare.labels import ends_in
from fedgen.server.study.table import dotted_items
from fedgen.settings.experiment import parts_first, set_in
from fedgen.settings.old_keys import check_old_and_new_keys_agree, to_current_key

VARYING = ("grid", "zip", "list", "random")
"""The keys of [sweep] whose tables define what varies."""


def keys_named_in_sweep(sweep: Mapping[str, object]) -> Iterator[str]:
    """Yield the dotted keys, as written, of all settings that a file's table [sweep] names."""
    yield from _keys_in(sweep, [*VARYING, "skip"])
    for rule in _as_tables(sweep.get("when")):
        yield from _keys_in(rule, ["case", "set"])
    yield from _keys_in(sweep, ["labels"])


def override_sweep(
    tables: Mapping[str, Any], values: Mapping[str, Sequence[object]], seeds: int | Sequence[int] | None = None
) -> Table:
    """Apply `--set` and `--seeds` to the tables of a file, and return the new tables.

    `values` is {dotted key: its values}. A key with one value is fixed, and one with several joins the grid. A key of
    [sweep] itself, such as sweep.metrics, takes several values as a list.
    """
    changed = deepcopy({"sweep": {}, **tables})
    overrides = {}
    for key, choices in values.items():
        if key.startswith("sweep."):
            set_in(changed, key, choices[0] if len(choices) == 1 else list(choices))
        else:
            overrides[key] = choices
    check_old_and_new_keys_agree(overrides)
    fixed = {key: choices[0] for key, choices in overrides.items() if len(choices) == 1}

    # An override takes the place of the values that the file lists for its setting.
    sweep = dict(changed.pop("sweep"))
    _stop_varying(sweep, set(map(to_current_key, overrides)))
    _stop_comparing(sweep, set(map(to_current_key, fixed)))
    sweep = {key: value for key, value in sweep.items() if value is not None}

    # If training.optimizer varies, each of its values would overwrite a fixed training.optimizer.lr. Such a parameter
    # therefore joins the grid too, with its single value.
    varying_prefixes = tuple(f"{to_current_key(key)}." for key in _keys_in(sweep, VARYING))
    grid = {}
    for key, choices in overrides.items():
        if len(choices) > 1 or to_current_key(key).startswith(varying_prefixes):
            grid[key] = list(choices)
    sweep["grid"] = {**sweep.get("grid", {}), **grid}
    if seeds is not None:
        sweep["seeds"] = seeds
    for key, value in parts_first(fixed).items():
        if key not in grid:
            set_in(changed, key, value)
    return {**changed, "sweep": sweep}


def _stop_varying(sweep: Table, keys: Collection[str]) -> None:
    """Remove these dotted keys from what varies, in place. A single table that has no setting left becomes None."""
    for name in VARYING:
        tables = [_without_keys(table, keys) for table in _as_tables(sweep.get(name))]
        if not tables:
            continue
        non_empty = [table for table in tables if _has_settings(table)]
        is_single_table = not isinstance(sweep[name], list)
        if is_single_table:
            sweep[name] = non_empty[0] if non_empty else None
        elif name == "list" and non_empty:
            sweep[name] = tables  # in sweep.list, an empty table is still a run
        else:
            sweep[name] = non_empty


def _without_keys(table: Mapping[str, object], keys: Collection[str]) -> Table:
    return {key: value for key, value in dotted_items(table) if to_current_key(key) not in keys}


def _has_settings(table: Table) -> bool:
    """Return whether a table has more than the options of sweep.random."""
    return bool(table.keys() - {"count", "seed"})


def _stop_comparing(sweep: Table, keys: Collection[str]) -> None:
    """Remove these dotted keys from select, rows and columns, in place. What has lost its purpose becomes None."""
    select = sweep.get("select")
    if isinstance(select, Mapping) and isinstance(select.get("over"), list):
        over = [key for key in select["over"] if to_current_key(key) not in keys]
        sweep["select"] = {**select, "over": over} if over else None
    for side in ("rows", "columns"):  # these name settings by the ends of their keys, as in "lr+epochs"
        for suffix in str(sweep.get(side) or "").split("+"):
            if any(ends_in(key, to_current_key(suffix.strip())) for key in keys):
                sweep[side] = None


def _keys_in(parent: Mapping[str, object], names: Sequence[str]) -> Iterator[str]:
    """Yield the dotted keys of the tables that `parent` has under these names."""
    for name in names:
        for table in _as_tables(parent.get(name)):
            yield from dict(dotted_items(table))


def _as_tables(value: object) -> list[Mapping[str, object]]:
    """Return one or several tables as a list. Other values are left out here, and refused later."""
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, Mapping)]
