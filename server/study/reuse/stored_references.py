"""Keeps the references by which a study names its Python objects, if their hashes have changed in an accepted way."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import chain, product
from pathlib import Path

from fedgen.custom import objects
from fedgen.errors import SettingError
from fedgen.files.shared.outages import exists
from fedgen.server.compare.differences import is_within
from fedgen.server.run.resuming.object_values import (
    ChangedObject,
    find_changed_objects,
    has_name_and_values_of,
    other_python,
)
from fedgen.server.store import file_names
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.reuse.earlier_runs import RERUN_CHANGED, USE_ANOTHER_FOLDER, begun_folders
from fedgen.server.study.runner import StudyOptions


def stored_references(folder: Path, settings: object, options: StudyOptions) -> dict[str, str]:
    """Return {reference in some nested settings: the other one by which the study in this folder names that object}.

    The index remembers these pairs, as the earlier reference changes with options that the object does not read.
    Raises SettingError if an object holds other values than it did, unless the `options` accept or repeat its runs.
    """
    if not exists(folder / file_names.STUDY):
        return {}
    index = Index.read(folder)
    pairs = {**index.references, **objects.earlier_references(settings, stored=[index.base, index.runs, index.unlike])}
    renamed = objects.rename_references(settings, pairs)
    changes = [] if options.rerun_changed else [*_changed_objects(index, renamed), *_swept_objects(index, renamed)]
    for changed in changes:
        if not options.accept_code:
            raise SettingError(
                f"{changed.describe(f'the runs in {folder} were made')}; {RERUN_CHANGED}, keep them with --accept-code "
                f"(accept_code=True), or {USE_ANOTHER_FOLDER}"
            )
        pairs[changed.current] = changed.stored
    for reference, stored in pairs.items():
        if held := objects.lookup(reference):
            held.add_alias(stored)
    return pairs


def _changed_objects(index: Index, settings: object) -> list[ChangedObject]:
    """Compare the objects that all runs of a study share. Those of swept settings may come and go."""
    swept_keys = {key for point in index.runs.values() for key in point}
    common = {key: value for key, value in index.base.items() if not is_within(key, *swept_keys)}
    if not {*objects.references_in(common)} - {*objects.references_in(settings)}:
        return []
    stored_values: dict[str, Mapping[str, str]] = {}
    python = ""
    for run in map(StoredRun, begun_folders(index)):
        stored_values = {**(run.code.object_values or {}), **stored_values}
        python = python or other_python(run.environment)
    return list(find_changed_objects(settings, common, stored_values, python))


def _swept_objects(index: Index, settings: object) -> Iterator[ChangedObject]:
    """Yield the swept objects that another version of Python has hashed, where names and values leave no doubt."""
    in_study = {reference for _, reference in objects.references_in([index.base, index.runs, index.unlike])}
    current = {reference for _, reference in objects.references_in(settings)}
    if current <= in_study:
        return

    # Pair each stored object that is gone with every new one that it may be.
    candidates: dict[tuple[str, str], ChangedObject] = {}
    for folder in begun_folders(index):
        swept = () if folder.name in index.earlier else objects.references_in(index.runs[folder.name])
        gone = [(key, stored) for key, stored in swept if stored not in current]
        run = StoredRun(folder)
        if not (gone and (python := other_python(run.environment))):
            continue
        for (key, stored), reference in product(gone, sorted(current - in_study)):
            if has_name_and_values_of(reference, stored, run.code.object_values or {}):
                changed = ChangedObject(key.removesuffix(".name"), stored, reference, frozenset(), python)
                candidates[stored, reference] = changed

    occurrences = Counter(chain.from_iterable(candidates))
    for (stored, reference), changed in candidates.items():
        if occurrences[stored] == occurrences[reference] == 1:
            yield changed
