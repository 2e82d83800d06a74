"""Recognises the objects that an experiment takes in place of a name or a table, and expands their short forms.

For example, `model=net` is short for `model={"name": net}`, and `data=samples` for `data={"dataset": samples}`.
`key` is always the dotted key of a setting.
"""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from fedgen.basics.json_types import SCALARS
from fedgen.custom.objects import is_collection
from fedgen.errors import SettingError

SPLITS = ("train", "validation", "test")


def expand_short_form(key: str, value: Any) -> Any:
    """Turn `model=net`, `data=samples` and a partial of an optimiser class into tables."""
    if key == "model" and callable(value):
        return {"name": value}
    if key == "data" and isinstance(value, Mapping):
        return _expand_data_table(value)
    if key == "data" and (callable(value) or is_data_object(value)):
        return {"dataset": value}
    if key == "data.clients" and is_data_object(value):
        raise SettingError(
            "data.clients is the number of clients; for one data set per client, write "
            'data={"dataset": {"train": [DATA_SET, ...], "test": TEST_SET}}'
        )
    if key == "training.optimizer" and hasattr(value, "param_groups"):
        lr = value.param_groups[0]["lr"]
        raise SettingError(
            f"training.optimizer is an instance of {type(value).__name__}, but every client needs its own; write "
            f'training={{"optimizer": lambda parameters: torch.optim.{type(value).__name__}(parameters, lr={lr})}}'
        )
    if key == "training.optimizer" and _is_storable_partial(value):
        return {"name": value.func, **value.keywords}
    return value


def _expand_data_table(table: Mapping[str, Any]) -> Mapping[str, Any]:
    """Move data sets such as `train` under `dataset`."""
    splits = splits_in(table)
    if "train" not in splits or "dataset" in table:
        return table
    other_settings = {name: item for name, item in table.items() if name not in splits}
    return {"dataset": splits, **other_settings}


def splits_in(data: object) -> dict[str, Any]:
    """Return the data sets that a table [data] has under the keys `train`, `validation` and `test`."""
    items = data.items() if isinstance(data, Mapping) else ()
    return {name: item for name, item in items if name in SPLITS and is_data_object(item)}


def _is_storable_partial(value: object) -> bool:
    """Return whether a value is a partial of a class that binds only keywords, with values that TOML can store."""
    if not isinstance(value, partial) or value.args or not isinstance(value.func, type):
        return False
    return is_json(value.keywords) and None not in value.keywords.values() and "name" not in value.keywords


def is_json(value: object) -> bool:
    try:
        json.dumps(value)
    except TypeError, ValueError:
        return False
    return True


def is_data_object(value: object) -> bool:
    """Return whether a value is data, rather than the name or the table of a data set."""
    if isinstance(value, Mapping):
        return "name" not in value and any(map(is_data_object, value.values()))
    if isinstance(value, list | tuple):
        return len(value) > 0 and is_collection(value[0])
    if isinstance(value, Sequence):  # a data set, unless it is a list of settings
        return len(value) > 0 and not isinstance(value[0], str | int | float)
    is_fedgen_dataset = type(value).__module__ == "fedgen.contracts.dataset"
    is_settings_object = _has_class_from(value, "fedgen.settings")  # iterable, like every pydantic model
    return is_fedgen_dataset or (is_collection(value) and not is_settings_object)


def is_graph_or_matrix(value: object) -> bool:
    """Return whether a value may be a graph or a matrix, rather than the name or the table of a topology."""
    if isinstance(value, Mapping):  # a table, unless it is an adjacency view or a sparse matrix
        return _has_class_from(value, "networkx.", "scipy.")
    return _is_users_collection(value)


def are_index_lists(value: Any) -> bool:
    """Return whether a value has a collection for each client, rather than the name or the table of a partition."""
    if not _is_users_collection(value) or not hasattr(value, "__len__") or len(value) == 0:
        return False
    by_client = list(value.values()) if isinstance(value, Mapping) else to_python(value)
    return all(is_collection(indices) for indices in by_client)


def plain_index_lists(partition: Any) -> dict[str, list[Any]]:
    """Convert a mapping or sequence of the clients' sample indices to {client name: list of Python numbers}."""
    clients = partition.items() if isinstance(partition, Mapping) else enumerate(partition)
    lists = {}
    for name, indices in clients:
        lists[str(to_python(name))] = [to_python(index) for index in to_python(indices)]
    return lists


def to_python(value: Any) -> Any:
    """Convert an array or a tensor, also of one number, to the types of Python, and any other sequence to a list.

    >>> to_python(range(2)), to_python((0, 1)), to_python("01")
    ([0, 1], (0, 1), '01')
    """
    if type(value) in SCALARS:
        return value
    if hasattr(type(value), "tolist"):
        value = value.tolist()
        return float(value) if type(value).__name__ == "longdouble" else value  # which `tolist` keeps
    return list(value) if isinstance(value, Sequence) and not isinstance(value, str | bytes | tuple) else value


def _is_users_collection(value: object) -> bool:
    """Return whether a value is a collection, other than fedgen's settings objects, which are iterable too."""
    return is_collection(value) and not _has_class_from(value, "fedgen.")


def _has_class_from(value: object, *module_prefixes: str) -> bool:
    return type(value).__module__.startswith(module_prefixes)
