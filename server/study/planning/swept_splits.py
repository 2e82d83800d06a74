"""Turns swept splits, such as "data.train", into whole data sets that keep the experiment's other splits."""

from collections.abc import Mapping
from itertools import product
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.custom.short_forms import SPLITS, is_data_object
from fedgen.errors import SettingError
from fedgen.files.keys import drop
from fedgen.settings.changes import held_splits, merge_splits
from fedgen.settings.experiment import Experiment, has_splits_as_keys, warn_of_lost_splits


def with_whole_data_sets(argument: str, value: Any, experiment: Experiment) -> Any:
    """Convert the value of the `argument` "grid", "zip", "random" or "list" of `sweep`."""
    if isinstance(value, list | tuple):
        return [with_whole_data_sets(argument, table, experiment) for table in value]
    data = _data_keys(value) if isinstance(value, Mapping) else {}
    if "dataset" in data:
        return value
    columns = {key: [data[key]] if argument == "list" else data[key] for key in data if key in SPLITS}
    splits = {key: column for key, column in columns.items() if _has_data_sets(column)}
    warn_of_lost_splits(experiment, splits, stacklevel=5)
    current = held_splits(experiment.data.dataset.name)
    has_fraction = "validation" in columns and "validation" not in splits
    if has_fraction and "validation" in current and has_splits_as_keys(experiment):
        current = drop(current, "validation")  # the fraction takes the place of the set
    elif not splits:
        return value

    if argument != "zip":
        rows = list(product(*splits.values()))
    elif len(lengths := set(map(len, columns.values()))) == 1:
        rows = [tuple(column[row] for column in splits.values()) for row in range(lengths.pop())]
    else:
        counts = ", ".join(f"data.{key} has {len(column)}" for key, column in columns.items())
        raise SettingError(f"sweep.zip: expected lists of equal length, but {counts}")
    data_sets = [merge_splits(current, dict(zip(splits, row, strict=True))) for row in rows]
    return {**_without_splits(value, splits), "data.dataset": data_sets[0] if argument == "list" else data_sets}


def _data_keys(table: Mapping[str, Any]) -> Table:
    """Return the keys of [data] that a table has, whether they are nested or dotted."""
    nested = table.get("data")
    dotted = {key.removeprefix("data."): value for key, value in table.items() if str(key).startswith("data.")}
    return {**nested, **dotted} if isinstance(nested, Mapping) else dotted


def _has_data_sets(column: object) -> bool:
    return isinstance(column, list | tuple) and all(map(is_data_object, column))


def _without_splits(table: Mapping[str, Any], splits: Table) -> Table:
    others = dict(table)
    for split in splits:
        others.pop(f"data.{split}", None)
        others = drop(others, f"data.{split}")
    return drop(others, "data") if others.get("data") == {} else others
