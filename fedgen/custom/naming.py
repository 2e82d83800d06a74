"""Replaces the Python objects in the tables of an experiment by import paths and references, and paths by text."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from copy import deepcopy
from functools import partial
from typing import Any

from fedgen import registry
from fedgen.custom.objects import Held, is_data, is_module
from fedgen.custom.origin import is_function, is_importable
from fedgen.errors import SettingError

DATA_KEYS = ("data.dataset", "data.dataset.name", "data.dataset.dataset", "data.dataset.dataset.name")
NAME_KEYS = ("model", "name", "dataset", "encoder", "tokenizer")
"""The last parts of the keys in which only a slash tells a folder from the name of a component."""

TOPOLOGY_KEYS = ("gossip.topology", "gossip.topology.name")
SPLITS = ("train", "validation", "test")


def by_name(value: Any, held: list[Held], key: str = "") -> Any:
    """Replace the objects in nested tables and lists, and add those that cannot be imported to `held`.

    `key` is the dotted key of `value`.

    >>> by_name({"model": partial}, [])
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
        clients = value.items() if isinstance(value, Mapping) else enumerate(value)
        lists = {str(_plain(name)): [*map(_plain, _plain(indices))] for name, indices in clients}
        return {"name": "indices", "lists": _hold(lists, held, of_data=True)}
    if isinstance(value, Mapping):
        return {name: by_name(item, held, f"{key}.{name}" if key else name) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(by_name(item, held, key) for item in value)
    if (isinstance(value, type) or is_function(value)) and is_importable(value):
        return f"{value.__module__}:{value.__qualname__}"
    is_component = not isinstance(value, type) and any(hasattr(value, name) for name in ("aggregate", "corrupt"))
    if is_module(value) or (callable(value) and not is_component):
        return _hold(value, held)
    return value


def objects_of_results(value: object) -> tuple[Held, ...]:
    """Return the objects of the results in nested tables and sections, which loading their generators needs."""
    if type(value) is dict:
        return tuple(held for item in value.values() for held in objects_of_results(item))
    return tuple(getattr(value, "objects" if isinstance(value, os.PathLike) else "_objects_of_results", ()))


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
    text = os.fspath(path)
    is_ambiguous = key.rpartition(".")[2] in NAME_KEYS and key != "experiment.name" and "/" not in text
    return f"./{text}" if is_ambiguous else text


def _expand_short_form(key: str, value: Any) -> Any:
    """Turn `model=net`, `data=samples` and a partial of an optimiser class into tables."""
    if key == "model" and callable(value):
        return {"name": value}
    if key == "data" and isinstance(value, Mapping):
        if _are_index_lists(value.get("partition")):
            value = {"clients": len(value["partition"]), **value}
        splits = {name: item for name, item in value.items() if name in SPLITS and _is_data_object(item)}
        if "train" in splits and "dataset" not in value:
            return {"dataset": splits, **{name: item for name, item in value.items() if name not in splits}}
    elif key == "data" and (callable(value) or _is_data_object(value)):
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
    is_partial = key == "training.optimizer" and isinstance(value, partial) and not value.args
    if is_partial and isinstance(value.func, type) and is_json(value.keywords) and None not in value.keywords.values():
        return {"name": value.func, **value.keywords}
    return value


def _is_data_object(value: object) -> bool:
    """Return whether a value is data, rather than the name or the table of a data set."""
    if isinstance(value, Mapping):
        return "name" not in value and any(map(_is_data_object, value.values()))
    if isinstance(value, list | tuple):
        return any(is_data(item) for item in value[:1])
    home = type(value).__module__
    return home == "fedgen.contracts.dataset" or (is_data(value) and not home.startswith("fedgen.settings"))


def _is_graph_or_matrix(value: object) -> bool:
    """Return whether a value may be a graph or a matrix, rather than the name or the table of a topology."""
    is_table = isinstance(value, Mapping) and not type(value).__module__.startswith(("networkx.", "scipy."))
    return is_data(value) and not is_table and not type(value).__module__.startswith("fedgen.")


def _are_index_lists(value: Any) -> bool:
    """Return whether a value has a collection for each client, rather than the name or the table of a partition."""
    if not is_data(value) or type(value).__module__.startswith("fedgen.") or not hasattr(value, "__len__"):
        return False
    return len(value) > 0 and all(map(is_data, _plain([*value.values()] if isinstance(value, Mapping) else value)))


def _plain(value: Any) -> Any:
    """Convert an array or a tensor, also of one number, to the types of Python."""
    return value.tolist() if hasattr(value, "tolist") else value


def _copy_containers(data: Any) -> Any:
    """Copy the dictionaries and lists around data sets, which the user may go on to change."""
    if type(data) is dict:
        return {name: _copy_containers(item) for name, item in data.items()}
    return data.copy() if type(data) is list else data


def _hold(value: Any, held: list[Held], of_data: bool = False, is_copy: bool = False) -> str:
    if copied := is_module(value):
        value = registry.plugin("module_snapshot")(value)
    digest, modules = registry.plugin("fingerprint")(value, of_data)
    inner = value.func if isinstance(value, partial) else value
    name = "data" if type(inner) in (dict, list, tuple) else getattr(inner, "__name__", type(inner).__name__)
    label = re.sub(r"\W", "", str(name)) or "object"
    held.append(Held(f"object:{label}-{digest[:12]}", value, modules, shared=not (copied or of_data or is_copy)))
    return held[-1].reference


def check_unchanged(key: str, held: Held) -> None:
    """Raise SettingError if a function reads other values than when the experiment was created."""
    if held.shared and not held.reference.endswith(registry.plugin("fingerprint")(held.value)[0][:12]):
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
