"""Replaces the Python objects in the tables of an experiment by import paths and references, and paths by text.

Settings must be storable as TOML. A class or function that can be imported becomes "module:name". Any other object is
*held* in this process, and the settings get a reference to it (see `objects.py`).
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from copy import deepcopy
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from fedgen import registry
from fedgen.custom.objects import HeldObject, is_collection, is_module, lookup, references_in
from fedgen.custom.origin import is_function, is_importable
from fedgen.errors import SettingError

DATA_KEYS = ("data.dataset", "data.dataset.name", "data.dataset.dataset", "data.dataset.dataset.name")
NAME_KEYS = ("model", "name", "dataset", "encoder", "tokenizer")
"""The last parts of the keys in which only a slash tells a folder from the name of a component."""

TOPOLOGY_KEYS = ("gossip.topology", "gossip.topology.name")
SPLITS = ("train", "validation", "test")

_GIVEN_MODULES = WeakValueDictionary[str, Any]()
"""The user's own modules by the references of their copies, for as long as the user has them."""


def replace_objects_by_names(value: Any, held: list[HeldObject], key: str = "") -> Any:
    """Replace the objects in nested tables and lists, and add those that cannot be imported to `held`.

    `key` is the dotted key of `value`.

    >>> replace_objects_by_names({"model": partial}, [])
    {'model': {'name': 'functools:partial'}}
    """
    if isinstance(value, os.PathLike):
        return _path_text(key, value)
    value = _expand_short_form(key, value)
    if key in DATA_KEYS and _is_data_object(value):
        return _hold(_copy_containers(value), held, of_data=True)
    if key in TOPOLOGY_KEYS and _is_graph_or_matrix(value):
        return _hold(deepcopy(value), held, is_copy=True)
    if key == "data.partition" and _are_index_lists(value):
        return {"name": "indices", "lists": _hold(_plain_index_lists(value), held, of_data=True)}
    if isinstance(value, Mapping):
        return {
            name: replace_objects_by_names(item, held, f"{key}.{name}" if key else name) for name, item in value.items()
        }
    if isinstance(value, list | tuple):
        return type(value)(replace_objects_by_names(item, held, key) for item in value)
    if (isinstance(value, type) or is_function(value)) and is_importable(value):
        return f"{value.__module__}:{value.__qualname__}"
    # An instance of a rule or an attack may be callable, but is no custom function.
    is_component = not isinstance(value, type) and any(hasattr(value, name) for name in ("aggregate", "corrupt"))
    if is_module(value) or (callable(value) and not is_component):
        return _hold(value, held)
    return value


def objects_of_results(value: object) -> tuple[HeldObject, ...]:
    """Return the held objects of the earlier runs that these settings name by their `Result`.

    A run that draws from the generator of an earlier one needs that run's objects to load it.
    """
    if type(value) is dict:
        return tuple(held for item in value.values() for held in objects_of_results(item))
    if isinstance(value, os.PathLike):  # a `Result` acts as the path of its folder
        return tuple(getattr(value, "objects", ()))
    return tuple(getattr(value, "_objects_of_results", ()))


def paths_as_text(value: Any, key: str) -> Any:
    """Replace only the paths in nested tables and lists. `key` is the dotted key of `value`."""
    if isinstance(value, os.PathLike):
        return _path_text(key, value)
    if type(value) is dict:
        return {name: paths_as_text(item, f"{key}.{name}") for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(paths_as_text(item, key) for item in value)
    return value


def _path_text(key: str, path: os.PathLike[str]) -> str:
    """Convert a path to text, with a leading "./" where it could be taken for the name of a component."""
    text = os.fspath(path)
    is_ambiguous = key.rpartition(".")[2] in NAME_KEYS and key != "experiment.name" and "/" not in text
    return f"./{text}" if is_ambiguous else text


def _expand_short_form(key: str, value: Any) -> Any:
    """Turn `model=net`, `data=samples` and a partial of an optimiser class into tables."""
    if key == "model" and callable(value):
        return {"name": value}
    if key == "data" and isinstance(value, Mapping):
        return _expand_data_table(value)
    if key == "data" and (callable(value) or _is_data_object(value)):
        return {"dataset": value}
    if key == "data.clients" and _is_data_object(value):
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
    """Derive `clients` from a partition of index lists, and move data sets such as `train` under `dataset`."""
    if _are_index_lists(table.get("partition")):
        table = {"clients": len(table["partition"]), **table}
    splits = {name: item for name, item in table.items() if name in SPLITS and _is_data_object(item)}
    if "train" not in splits or "dataset" in table:
        return table
    other_settings = {name: item for name, item in table.items() if name not in splits}
    return {"dataset": splits, **other_settings}


def _is_storable_partial(value: object) -> bool:
    """Return whether a value is a partial of a class that binds only keywords, with values that TOML can store."""
    if not isinstance(value, partial) or value.args or not isinstance(value.func, type):
        return False
    return is_json(value.keywords) and None not in value.keywords.values()


def _is_data_object(value: object) -> bool:
    """Return whether a value is data, rather than the name or the table of a data set."""
    if isinstance(value, Mapping):
        return "name" not in value and any(map(_is_data_object, value.values()))
    if isinstance(value, list | tuple):
        return any(is_collection(item) for item in value[:1])
    module = type(value).__module__
    return module == "fedgen.contracts.dataset" or (is_collection(value) and not module.startswith("fedgen.settings"))


def _is_graph_or_matrix(value: object) -> bool:
    """Return whether a value may be a graph or a matrix, rather than the name or the table of a topology."""
    is_table = isinstance(value, Mapping) and not type(value).__module__.startswith(("networkx.", "scipy."))
    return is_collection(value) and not is_table and not type(value).__module__.startswith("fedgen.")


def _are_index_lists(value: Any) -> bool:
    """Return whether a value has a collection for each client, rather than the name or the table of a partition."""
    if not is_collection(value) or type(value).__module__.startswith("fedgen.") or not hasattr(value, "__len__"):
        return False
    if len(value) == 0:
        return False
    by_client = list(value.values()) if isinstance(value, Mapping) else _plain(value)
    return all(is_collection(indices) for indices in by_client)


def _plain_index_lists(partition: Any) -> dict[str, list[Any]]:
    """Convert a mapping or sequence of the clients' sample indices to {client name: list of Python numbers}."""
    clients = partition.items() if isinstance(partition, Mapping) else enumerate(partition)
    lists = {}
    for name, indices in clients:
        lists[str(_plain(name))] = [_plain(index) for index in _plain(indices)]
    return lists


def _plain(value: Any) -> Any:
    """Convert an array or a tensor, also of one number, to the types of Python."""
    return value.tolist() if hasattr(value, "tolist") else value


def _copy_containers(data: Any) -> Any:
    """Copy the dictionaries and lists around data sets, which the user may go on to change."""
    if type(data) is dict:
        return {name: _copy_containers(item) for name, item in data.items()}
    return data.copy() if type(data) is list else data


def _hold(value: Any, held: list[HeldObject], of_data: bool = False, is_copy: bool = False) -> str:
    """Add an object to `held`, and return its reference. A module is copied, as the user may change it later."""
    given = value
    if is_module(value):
        value = registry.plugin("module_snapshot")(value)
        is_copy = True
    digest, modules = registry.plugin("fingerprint")(value, of_data)
    reference = f"object:{_label_of(value)}-{digest[:12]}"
    held.append(HeldObject(reference, value, modules, shared=not (of_data or is_copy)))
    if is_module(given):
        _GIVEN_MODULES[reference] = given
    return reference


def _label_of(value: object) -> str:
    """Return the readable part of an object's reference: the name of its function or class."""
    if isinstance(value, partial):
        value = value.func
    if type(value) in (dict, list, tuple):
        return "data"
    name = getattr(value, "__name__", type(value).__name__)
    return re.sub(r"\W", "", str(name)) or "object"


def hold_modules_again(tables: object) -> list[HeldObject]:
    """Return the held objects that these settings refer to, even if their experiment no longer exists.

    The copy of a module is freed with its experiment, so the user's original is copied again. If that has changed in
    the meantime, it gets another reference.
    """
    held: list[HeldObject] = []
    for _, reference in references_in(tables):
        existing = lookup(reference)
        if existing:
            held.append(existing)
        elif (module := _GIVEN_MODULES.get(reference)) is not None:
            _hold(module, held)
    return held


def check_unchanged(key: str, held: HeldObject) -> None:
    """Raise SettingError if a function reads other values than when the experiment was created."""
    if not held.shared:
        return
    digest, _ = registry.plugin("fingerprint")(held.value)
    if not held.reference.endswith(digest[:12]):
        raise SettingError(
            f"{key} {held.reference!r} reads a variable that has changed since the Experiment was created; create it "
            "again, or bind the value with functools.partial"
        )


def is_json(value: object) -> bool:
    try:
        json.dumps(value)
    except (TypeError, ValueError):
        return False
    return True
