"""The parameters of a run's components that a table must state, so that its reader knows what was run.

These are the ones that the user has written and that are not the default, and those that make a published method a
*variant*. A caption adds the `STRENGTHS` of the attack and of the partition.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

from fedgen.basics.json_types import Table
from fedgen.files.keys import get
from fedgen.settings.choice import name_of
from fedgen.settings.display_names import METHOD
from fedgen.settings.names import set_parameters

ATTACK, PARTITION = "byzantine.attack", "data.partition"

COMPONENTS = (METHOD, "training.wrappers", "aggregation.rule", "aggregation.wrappers", ATTACK)
"""The settings whose display names have these parameters."""

VARIANTS: Mapping[str, Mapping[str, Callable[[object], bool]]] = {
    "fedsyn": {
        "model.networks": lambda networks: networks == "gaussian_residual",
        "sync": lambda sync: sync in ("generator", "discriminator"),
        f"{METHOD}.replay": lambda weight: weight not in (None, 0, "auto"),  # "auto" until a run has begun
    },
    "flag": {"form": lambda form: form == "weighted"},
    "ggeur": {"mode": lambda mode: mode == "centred", "start": lambda start: start in ("ridge", "lda", "nearest_mean")},
    "variance_correction": {"policy": lambda policy: policy == "auto"},
}
"""Component -> a parameter as requested, or a dotted key as resolved -> whether its paper lacks that value."""

STRENGTHS: Mapping[str, tuple[str, ...]] = {
    ATTACK: ("scale", "strength", "epsilon", "z", "b", "share", "boost", "value", "noise", "radius"),
    PARTITION: ("alpha", "beta", "per_client", "per_class"),
}


class RunSettings(Protocol):
    """The forms of a compared run's settings, as `Run` has them."""

    @property
    def config(self) -> Mapping[str, Any]: ...

    @property
    def requested_config(self) -> Mapping[str, Any]: ...

    @property
    def written(self) -> Mapping[str, Any]: ...

    @property
    def settings(self) -> Mapping[str, object]: ...


def stated_components(run: RunSettings, key: str, with_strength: bool = False) -> list[Table]:
    """Return the component at a key, or all in its list, with the parameters to state that are no column."""
    components = []
    written = {name_of(each): each for each in _as_list(get(run.written or run.config, key))}
    for component in _as_list(get(run.requested_config, key)):
        name, given = component["name"], written.get(component["name"], {})
        parameters = {}
        if key != PARTITION:
            changed = set_parameters(component).items()
            parameters = {each: value for each, value in changed if given.get(each, "auto") != "auto"}
        if with_strength and not component.get("optimize"):  # which searches for the strength
            parameters = {each: component[each] for each in STRENGTHS.get(key, ()) if each in component} | parameters
        variant = _variant_of(run, key, component)
        stated = {path.rpartition(".")[2]: value for path, value in variant.items() if path not in run.settings}
        name += " variant" if stated else ""
        stated |= {each: value for each, value in parameters.items() if f"{key}.{each}" not in run.settings}
        components.append({each: value for each, value in stated.items() if value is not None} | {"name": name})
    return components


def stated_value(run: RunSettings, key: str) -> object:
    """Return a run's value in the column of a component, with the parameters to state."""
    value = run.settings[key]
    shown, stated = _as_list(value), stated_components(run, key)
    if len(shown) != len(stated) or not shown:  # the setting does not apply, or is "auto"
        return value
    merged = [{**more, **each, "name": more["name"]} for each, more in zip(shown, stated, strict=True)]
    return merged if isinstance(value, list | tuple) else merged[0]


def variant_keys(run: RunSettings) -> Collection[str]:
    """Return the dotted keys of the settings that make one of a run's components a variant."""
    components = [(key, each) for key in COMPONENTS for each in _as_list(get(run.requested_config, key))]
    return {path for key, component in components for path in _variant_of(run, key, component)}


def _variant_of(run: RunSettings, key: str, component: Mapping[str, Any]) -> Table:
    """Return {dotted key: value} of the settings in which a component departs from its paper."""
    found = {}
    for setting, is_unpublished in VARIANTS.get(component["name"], {}).items():
        is_parameter = "." not in setting
        value = component.get(setting) if is_parameter else name_of(get(run.config, setting))
        if is_unpublished(value):
            found[f"{key}.{setting}" if is_parameter else setting] = value
    return found


def _as_list(value: object) -> list[Mapping[str, Any]]:
    """Return a component, or those of a list, as tables with a name."""
    items = value if isinstance(value, list | tuple) else [value]
    tables = [{"name": item} if isinstance(item, str) else item for item in items]
    return [table for table in tables if isinstance(table, Mapping) and "name" in table]
