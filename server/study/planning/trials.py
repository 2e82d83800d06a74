"""Plans `select.at`: which runs are the *trials* that decide a selection, and which wait for its result.

Take a grid over rule, attack and lr, with `over` = [lr] and `at` = {attack = "alie"}. The runs of one rule are a
*group*, and those of a group with one rate are a *candidate*. Its runs with ALIE are trials. Its runs with the other
attacks are executed only if it wins.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from typing import NamedTuple

from fedgen.errors import SettingError
from fedgen.server.compare.differences import as_hashable, is_within
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.labels import label_of
from fedgen.server.store.stored_run import Role
from fedgen.server.study.planning.conditions import Point, matches
from fedgen.server.study.planning.points import axes_of
from fedgen.server.study.planning.sweep_settings import Sweep


class Entry(NamedTuple):
    """A combination of swept values before `sweep.when`, and the run that it gives, which others may share."""

    name: str
    combination: Point
    run_id: str
    other_label: str | None


def assign_roles(entries: Sequence[Entry], sweep: Sweep, source: str) -> dict[str, tuple[Role, ...]]:
    """Return the roles of each run by its id, or {} without `select.at`. Raises SettingError."""
    if not sweep.select or not sweep.select.at:
        return {}
    at, over = sweep.select.at, sweep.select.over

    def is_tuned(key: str) -> bool:
        return is_within(key, *over)

    _check_values_are_swept(at, entries, source)
    shared_keys = _keys_that_follow(at, sweep)
    roles = defaultdict[str, list[Role]](list)
    number = 0
    for group_number, group in enumerate(_split(entries, lambda key: not is_tuned(key) and key not in shared_keys)):
        # Candidates with the same runs are one, as if `sweep.when` fixes their values.
        candidates = [*{_run_ids(each): each for each in _split(group, is_tuned)}.values()]
        if len(candidates) > 1:
            _check_can_be_compared(candidates, at, source)
        for candidate in candidates:
            number += 1
            for entry in candidate:
                is_trial = len(candidates) == 1 or matches(entry.combination, at)
                roles[entry.run_id].append(Role(group_number, number, is_trial, entry.other_label))
    return {run_id: tuple(dict.fromkeys(each)) for run_id, each in roles.items()}


def _split(entries: Sequence[Entry], is_compared: Callable[[str], bool]) -> list[list[Entry]]:
    """Group the entries that have the same values of the compared keys."""

    def values_of(entry: Entry) -> Hashable:
        return as_hashable({key: value for key, value in entry.combination.items() if is_compared(key)})

    return [*group_by(entries, values_of).values()]


def _run_ids(entries: Sequence[Entry]) -> frozenset[str]:
    return frozenset(entry.run_id for entry in entries)


def _keys_that_follow(keys: Collection[str], sweep: Sweep) -> set[str]:
    """Return these keys, and those whose values they determine within `sweep.zip` or `sweep.list`."""
    following = set()
    for axis in axes_of(sweep):
        count = _count_values(axis, keys)
        following |= {key for point in axis for key in point if _count_values(axis, [*keys, key]) == count}
    return following


def _count_values(points: Sequence[Point], keys: Collection[str]) -> int:
    return len({as_hashable([point.get(key) for key in keys]) for point in points})


def _check_values_are_swept(at: Mapping[str, Sequence[object]], entries: Sequence[Entry], source: str) -> None:
    for key, values in at.items():
        for value in values:
            if not any(matches(entry.combination, {key: [value]}) for entry in entries):
                swept = dict.fromkeys(label_of(each.combination[key]) for each in entries if key in each.combination)
                raise SettingError(f"{source}: sweep.select.at: no run has {key} = {value!r}, only {', '.join(swept)}")


def _check_can_be_compared(candidates: Sequence[Sequence[Entry]], at: Point, source: str) -> None:
    seen = set()
    for candidate in candidates:
        trials = _run_ids([entry for entry in candidate if matches(entry.combination, at)])
        if not trials or trials in seen:
            raise SettingError(
                f"{source}: sweep.select.at: the candidate of the run {candidate[0].name} has no run of its own at "
                "these values; choose values at which all candidates run, or leave it out with sweep.skip"
            )
        seen.add(trials)
