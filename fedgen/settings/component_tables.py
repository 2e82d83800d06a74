"""A component's table without `name` changes the parameters of the component that is there, or of the default one."""

from collections.abc import Mapping
from typing import Any

from fedgen.settings.choice import name_of
from fedgen.settings.names import PART_OF, component_kind
from fedgen.settings.sections import SECTIONS
from fedgen.settings.stored_parts import read_parts


def is_nameless(value: object) -> bool:
    return isinstance(value, Mapping) and "name" not in value


def merge_value(table: str, key: str, current: Any, new: Any, model_name: str = "") -> Any:
    """Return the value of a table's key after a change. `model_name` decides on the parameters in [model].

    >>> merge_value("training", "optimizer", {"name": "adam", "lr": 0.01}, {"lr": 0.03})
    {'name': 'adam', 'lr': 0.03}
    """
    if not is_nameless(new) or not isinstance(current, str | Mapping) or table not in SECTIONS:
        return new
    field = SECTIONS[table].model_fields.get(key)
    kind = component_kind(field) if field else _kind_of_parameter(table, model_name, key)
    is_function = field is not None and ":" in str(name_of(current))  # such as training.fit
    return _merge_component(kind, current, new) if kind or is_function else new


def with_automatic_choices(training: Mapping[str, Any], key: str, change: object) -> dict[str, Any]:
    """Adapt `auto_optimizer` or `auto_schedule`, which stored tables may have, to a change of that component.

    >>> with_automatic_choices({"auto_optimizer": True}, "optimizer", {"lr": 0.01})
    {'auto_optimizer': 'name'}
    """
    others = dict(training)
    automatic = others.pop(f"auto_{key}", None)
    if not automatic or not isinstance(change, Mapping) or "name" in change:
        return others
    if automatic == "regression":
        return others if "lr" in change else dict(training)
    keeps_rate = key == "schedule" or automatic == "name" or "lr" in change
    return others | {f"auto_{key}": "name" if keeps_rate else "name_and_rate"}


def _merge_component(kind: str, current: str | Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    merged: dict[str, Any] = {"name": current} if isinstance(current, str) else dict(current)
    for key, value in new.items():
        inner_kind = _kind_of_parameter(kind, merged.get("name", ""), key)
        is_inner_change = inner_kind and is_nameless(value) and isinstance(merged.get(key), str | Mapping)
        merged[key] = _merge_component(inner_kind, merged[key], value) if is_inner_change else value
    return merged


def _kind_of_parameter(kind: str, name: str, key: str) -> str:
    """Return the kind of the component that a built-in component's parameter names, or ""."""
    if (kind, name, key) == ("dataset", "encoded", "dataset"):
        return "dataset"
    type_name = read_parts()["types"].get(kind, {}).get(name, {}).get(key, "")
    return str(type_name.removeprefix(PART_OF)) if type_name.startswith(PART_OF) else ""
