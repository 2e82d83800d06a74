"""Matches runs with a sweep's conditions, and checks that conditions and labels name settings that exist.

A *condition* is a table of settings in `sweep.when` or `sweep.skip`. A run's value of a setting comes from its `point`,
or else from the `common` tables that all runs share. `source` names the experiment's file in messages.
"""

from collections.abc import Iterable, Iterator, Mapping
from difflib import get_close_matches
from types import MappingProxyType

from fedgen.errors import SettingError
from fedgen.files.keys import ABSENT, get
from fedgen.server.compare.labels import VALUES_SEPARATOR
from fedgen.server.study.planning.sweep_settings import Sweep
from fedgen.settings.experiment import Experiment

Point = Mapping[str, object]
"""The {dotted key: value} that one run sets."""


Tables = Mapping[str, object]
"""An experiment as nested tables."""


NO_TABLES: Tables = MappingProxyType({})


def matches(point: Point, condition: Point, common: Tables = NO_TABLES) -> bool:
    """Return whether a run meets a condition. A list matches any of its items, and a name matches a component.

    >>> matches({"aggregation.rule": {"name": "flag", "rank": 2}}, {"aggregation.rule": ["flag", "krum"]})
    True
    """
    for key, wanted in condition.items():
        value = _look_up(point, common, key)
        alternatives = wanted if isinstance(wanted, list) else [wanted]
        if not any(_is_match(value, alternative) for alternative in alternatives):
            return False
    return True


def _is_match(value: object, wanted: object) -> bool:
    if isinstance(value, bool) != isinstance(wanted, bool):
        return False  # true is not 1
    return value == wanted or (isinstance(value, Mapping) and value.get("name") == wanted)


def _look_up(point: Point, common: Tables, key: str) -> object:
    """Return a run's value of a setting, or `ABSENT`. The point may set the key itself, or a table that contains it."""
    if key in point:
        return point[key]
    parents = [parent for parent in point if key.startswith(f"{parent}.")]
    if not parents:
        return get(common, key, ABSENT)
    nearest = max(parents, key=len)
    table = point[nearest]
    return get(table, key.removeprefix(f"{nearest}."), ABSENT) if isinstance(table, Mapping) else ABSENT


def check_conditions(sweep: Sweep, common: Tables, experiments: Iterable[Experiment], source: str) -> None:
    """Refuse a condition on a setting that no run has, which would never hold."""
    conditions = [("when", entry.case) for entry in sweep.when]
    conditions += [("skip", condition) for condition in sweep.skip]
    if not conditions:
        return
    tables = [common, *(experiment.model_dump() for experiment in experiments)]
    for name, condition in conditions:
        for key in condition:
            is_varied = any(_look_up(point, NO_TABLES, key) is not ABSENT for point in _varied_points(sweep))
            is_in_a_run = any(get(table, key, ABSENT) is not ABSENT for table in tables)
            if not is_varied and not is_in_a_run:
                known = {path for table in tables for path in _dotted_keys(table)}
                raise _unknown_setting(f"{source}: sweep.{name}", key, known)


def check_labels(sweep: Sweep, common: Tables, experiments: Iterable[Experiment], source: str) -> None:
    """Refuse the label of a setting that no run has. A label may name a setting by any suffix of its key."""
    if not sweep.labels:
        return
    tables = [common, *_varied_points(sweep), *(experiment.model_dump() for experiment in experiments)]
    suffixes: set[str] = set()
    for path in {path for table in tables for path in _dotted_keys(table)}:
        names = path.split(".")
        suffixes.update(".".join(names[start:]) for start in range(len(names)))
    for label_path in sweep.labels:
        key = label_path.partition(VALUES_SEPARATOR)[0]  # "rule.values.krum" labels a value of "rule"
        if key not in suffixes:
            raise _unknown_setting(f"{source}: sweep.labels", key, suffixes)


def _unknown_setting(where: str, key: str, known: Iterable[str]) -> SettingError:
    similar = get_close_matches(key, sorted(known), n=1)
    advice = f"did you mean {similar[0]!r}?" if similar else "docs/reference/configuration.md lists all settings"
    return SettingError(f"{where}: no run has a setting {key!r}; {advice}")


def _varied_points(sweep: Sweep) -> Iterator[Point]:
    """Yield every assignment that the sweep makes, each as a point by itself."""
    for table in (sweep.grid, *sweep.zip):
        yield from ({key: value} for key, values in table.items() for value in values)
    yield from sweep.list
    yield from (entry.set for entry in sweep.when)


def _dotted_keys(table: Tables, prefix: str = "") -> Iterator[str]:
    for key, value in table.items():
        yield f"{prefix}{key}"
        if isinstance(value, Mapping):
            yield from _dotted_keys(value, f"{prefix}{key}.")
