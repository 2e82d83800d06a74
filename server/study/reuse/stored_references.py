"""Keeps the references by which a study names its Python objects, if their hashes have changed in an accepted way."""

from collections.abc import Mapping
from pathlib import Path

from fedgen.custom import objects
from fedgen.errors import SettingError
from fedgen.files.shared.outages import exists
from fedgen.server.compare.differences import is_within
from fedgen.server.run.resuming.object_values import ChangedObject, find_changed_objects, other_python
from fedgen.server.store import file_names
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.reuse.earlier_runs import RERUN_CHANGED, USE_ANOTHER_FOLDER, begun_folders
from fedgen.server.study.reuse.swept_functions import find_swept_functions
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
    changes: list[ChangedObject] = []
    if not options.rerun_changed:
        changes = [*_changed_objects(index, renamed), *find_swept_functions(index, renamed, taken={*pairs.values()})]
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
