"""Recognises the swept functions and classes of a study whose bytecode another version of Python has hashed."""

import inspect
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import chain

from fedgen.custom import objects
from fedgen.server.run.resuming.object_values import ChangedObject, changed_values, have_same_name, other_python
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.reuse.earlier_runs import begun_folders


def find_swept_functions(index: Index, settings: object, taken: Collection[str]) -> Iterator[ChangedObject]:
    """Yield each new function that only one stored function can be, by its setting, its name and its named values.

    The stored references that are `taken` already stand for another object.
    """
    in_study = {reference for _, reference in objects.references_in([index.base, index.runs, index.unlike])}
    current = {*objects.references_in(settings)}
    new = {(key, reference) for key, reference in current if reference not in in_study and _is_code(reference)}
    if not new:
        return
    in_use = {*taken, *(reference for _, reference in current)}
    swept = {each for point in index.runs.values() for each in objects.references_in(point)}
    values, pythons = _records_of(index)

    # Any stored function that is gone may be a new one, also if the study has dropped it or has not begun its runs.
    key_by_pair = {
        (stored, reference): key.removesuffix(".name")
        for key, stored in sorted(swept)
        for new_key, reference in sorted(new)
        if stored not in in_use
        and _is_same_setting(new_key, key)
        and have_same_name(stored, reference)
        and not changed_values(reference, values.get(stored, {}))
    }
    occurrences = Counter(chain.from_iterable(key_by_pair))
    for (stored, reference), key in key_by_pair.items():
        if occurrences[stored] == occurrences[reference] == 1 and stored in pythons:
            yield ChangedObject(key, stored, reference, frozenset(), pythons[stored])


def _is_code(reference: str) -> bool:
    held = objects.lookup(reference)
    return held is not None and (inspect.isfunction(held.value) or inspect.isclass(held.value))


def _is_same_setting(key_in_tables: str, key: str) -> bool:
    """Return whether a key such as "sweep.grid.model.loss" is that of a setting, such as "model.loss"."""
    return f".{key_in_tables.removesuffix('.name')}".endswith(f".{key.removesuffix('.name')}")


def _records_of(index: Index) -> tuple[dict[str, Mapping[str, str]], dict[str, str]]:
    """Return, by reference, the recorded values of objects, and the other Python under which they have current runs."""
    values: dict[str, Mapping[str, str]] = {}
    pythons: dict[str, str] = {}
    for folder in begun_folders(index):
        run = StoredRun(folder)
        if run.code.object_values is None:  # without them, a name alone would decide
            continue
        values |= run.code.object_values
        if folder.name not in index.earlier and (python := other_python(run.environment)):
            pythons |= {reference: python for _, reference in objects.references_in(index.runs[folder.name])}
    return values, pythons
