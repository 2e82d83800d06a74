"""Finds the rows that the user has named as the reference, and the one against which each other row is tested."""

from collections.abc import Sequence
from dataclasses import replace

from fedgen.errors import SettingError, suggest
from fedgen.server.compare.differences import as_hashable, is_within
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.labels import find_keys, label_of, named_value, without_hashes
from fedgen.server.compare.plots.scales import COMPARED, Axis, Scale, scales
from fedgen.server.compare.table import Row, RunTable
from fedgen.settings.choice import name_of


def with_reference(table: RunTable, reference: object, axes: Sequence[Axis] = ()) -> RunTable:
    """Pair each row with the one that has the `reference` as its label or value, under the same conditions.

    Raises SettingError unless the reference names exactly one value of one setting. None is no reference.
    """
    if reference is None:
        return table
    varying = scales(table, axes)
    key, named = _find_rows(table, reference, varying)
    others = [scale for scale in varying if key not in scale.keys]
    conditions = [scale for scale in others if not scale.compared]

    def conditions_of(row: Row) -> tuple[str, ...]:
        return tuple(scale.of(row) for scale in conditions)

    def likeness(row: Row, place: int) -> int:
        """Count the other competing settings, such as wrappers, that a row shares with a reference."""
        return sum(scale.of(row) == scale.of(table.rows[place]) for scale in others)

    candidates = group_by(named, lambda place: conditions_of(table.rows[place]))
    references = {
        place: max(candidates[conditions_of(row)], key=lambda candidate: likeness(row, candidate))
        for place, row in enumerate(table.rows)
        if place not in named and conditions_of(row) in candidates
    }
    name = named_value(table.heads[key], table.rows[named[0]].runs[0].names[key])
    return replace(table, reference=name, references=references)


def _find_rows(table: RunTable, reference: object, varying: Sequence[Scale]) -> tuple[str, list[int]]:
    """Return the setting of which the reference is a value, and the positions of the rows that have it."""
    keys = [key for scale in varying for key in scale.keys]
    setting, separator, value = reference.partition("=") if isinstance(reference, str) else ("", "", "")
    if separator and (named_keys := find_keys(setting, {key: table.heads[key] for key in keys})):
        keys, reference = named_keys, value
    for matches in (_is_value, _is_name):
        found = {key: [at for at, row in enumerate(table.rows) if matches(row, key, reference)] for key in keys}
        found = {key: places for key, places in found.items() if places}
        found = {key: places for key, places in found.items() if is_within(key, *COMPARED)} or found
        choices = {(key, table.rows[at].runs[0].labels[key]): places for key, places in found.items() for at in places}
        if len({tuple(places) for places in choices.values()}) == 1 and len(choices) == len(found):
            return next(iter(found.items()))
        if choices:
            options = " or ".join(repr(f"{table.names[key]}={label}") for key, label in choices)
            raise SettingError(f"reference {reference!r} names several rows; write {options}")
    known = [row.runs[0].labels[key] for key in keys for row in table.rows]
    advice = suggest(label_of(reference), dict.fromkeys(known)) if known else "all runs are in one row"
    raise SettingError(f"reference {reference!r} is no label or swept value of a row; {advice}")


def _is_value(row: Row, key: str, reference: object) -> bool:
    run = row.runs[0]
    return as_hashable(row.settings[key]) == as_hashable(reference) or label_of(reference) in (
        run.labels[key],
        run.names[key],
    )


def _is_name(row: Row, key: str, reference: object) -> bool:
    """Return whether the reference names the row's component, whatever its parameters and its module."""
    own, wanted = (without_hashes(str(name_of(each))).rpartition(":")[2] for each in (row.settings[key], reference))
    return own == wanted
