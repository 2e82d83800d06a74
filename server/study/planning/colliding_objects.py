"""Gives different references to the objects of a study that differ only in samples which a reference does not hash.

A reference such as "object:data-3fa9c1d2e4b5" covers a few samples of each data set. If several objects of a study
share one, they are hashed in full. Those that differ get a part of that hash too: "object:data_81d07c55-3fa9c1d2e4b5".
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from fedgen.custom.objects import HeldObject, forget
from fedgen.server.study.planning.all_samples import AllSamplesHasher

SUFFIX_DIGITS = 8


def tell_apart(settings: Any, held: list[HeldObject], of_experiment: Iterable[HeldObject] = ()) -> Any:
    """Rename the colliding references in nested settings, and their records in `held`.

    Both must come from `replace_objects_by_names`. The objects `of_experiment` keep their names, as do their equals.
    """
    fixed = {record.reference: record for record in of_experiment}
    by_reference = defaultdict[str, list[HeldObject]](list)
    for record in held:
        by_reference[record.reference].append(record)

    # Equal references are told apart by the identity of their strings, which the settings share with the records.
    renamed: dict[int, HeldObject] = {}
    hasher = AllSamplesHasher()
    for reference, records in by_reference.items():
        own = fixed.get(reference)
        group = [own, *records] if own else records
        if all(_is_same_object(record.value, group[0].value) for record in group):
            continue
        hashes = {record: hasher.hex_digest(record.value) for record in group}
        if len(set(hashes.values())) == 1:
            continue
        for record in records:
            if own is None or hashes[record] != hashes[own]:
                longer = long_reference(reference, hashes[record])
                renamed[id(record.reference)] = HeldObject(longer, record.value, record.modules, record.may_change)
                forget([record])
    held += renamed.values()
    return _with_new_references(settings, renamed) if renamed else settings


def long_reference(reference: str, full_hash: str) -> str:
    label, _, short_hash = reference.rpartition("-")
    return f"{label}_{full_hash[:SUFFIX_DIGITS]}-{short_hash}"


def short_reference(reference: str) -> str:
    """Undo `long_reference`. Other references are unchanged."""
    return re.sub(rf"_[0-9a-f]{{{SUFFIX_DIGITS}}}-", "-", reference)


def _is_same_object(first: object, second: object) -> bool:
    """Compare by identity, except for the dictionaries and lists around data sets, which each record has copied."""
    if type(first) is dict and type(second) is dict:
        return first.keys() == second.keys() and all(_is_same_object(first[key], second[key]) for key in first)
    if type(first) is list and type(second) is list:
        return len(first) == len(second) and all(map(_is_same_object, first, second, strict=True))
    return first is second


def _with_new_references(value: Any, renamed: Mapping[int, HeldObject]) -> Any:
    if isinstance(value, Mapping):
        return {key: _with_new_references(item, renamed) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_with_new_references(item, renamed) for item in value)
    return renamed[id(value)].reference if id(value) in renamed else value
