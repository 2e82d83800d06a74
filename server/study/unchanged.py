"""Checks that the code and the data of a study are those with which its stored runs began.

Three things are compared by their hashes:

1. The user's source files, whose hashes are in each run's folder.
2. The samples, whose hash is there too (`unchanged_data.py`).
3. The variables that custom code reads, such as a global LR. Their hashes are in the study's index.

A comparison gives `CodeChanges`, also for samples. What has `changed` is refused. What is `unknown`, because it cannot
be hashed, only gets a note.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import sha256

from fedgen.errors import SettingError
from fedgen.server.run.changes import CodeChanges, CurrentVariables
from fedgen.server.store import file_names, own_sources
from fedgen.server.store.moved import recorded_sources
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.earlier_runs import USE_ANOTHER_FOLDER, begun_folders
from fedgen.server.study.plan import PlannedRun
from fedgen.server.study.unchanged_data import check_data

REMEDY = f"{USE_ANOTHER_FOLDER}, or keep those runs with --accept-code (accept_code=True)"


def check_unchanged(index: Index, runs: Sequence[PlannedRun], accept_code: bool) -> tuple[Index, list[str]]:
    """Return the index with the hashes for the runs that have not begun, and notes on what could not be compared.

    Raises SettingError if data or (unless `accept_code`) code or its variables have changed since a run began.
    """
    if not accept_code:
        _check_source_files(index, runs)
    changes = check_data(index, runs)
    variable_changes, hashes = _compare_variables(index, runs)
    changes |= variable_changes
    if changes.changed and not accept_code:
        description = changes.describe_changed(f"the runs in {index.folder} were made")
        raise SettingError(f"{description}; {REMEDY}")
    notes = []
    if changes.unknown and not accept_code:
        unknown = changes.describe_unknown()
        notes.append(f"the runs in {index.folder} are reused, but {unknown}; if it has changed, {USE_ANOTHER_FOLDER}")
    return replace(index, variables=hashes), notes


def _compare_variables(index: Index, runs: Sequence[PlannedRun]) -> tuple[CodeChanges, dict[str, Mapping[str, str]]]:
    """Return the changes since the runs began, and {run: {variable: hash}} with current hashes for the new runs."""
    changes = CodeChanges()
    hashes = dict(index.variables)
    variables = CurrentVariables()
    for run in runs:
        folder = index.folder / file_names.RUNS / run.name
        has_begun = (folder / file_names.RESOLVED).is_file()
        if has_begun:
            changes |= variables.compare(hashes.get(run.name, {}), run.experiment, folder)
        elif current_hashes := variables.hashes(run.experiment, folder):
            hashes[run.name] = current_hashes
    return changes, hashes


def _check_source_files(index: Index, runs: Sequence[PlannedRun]) -> None:
    """Raise SettingError if the user's source code has changed since a run began."""
    folders = begun_folders(index)
    if not folders:
        return
    # Runs that name the same modules have the same sources, so one of them is enough.
    experiments_by_modules = {own_sources.named_modules(run.experiment): run.experiment for run in runs}
    current_sources: own_sources.Sources = {}
    for experiment in experiments_by_modules.values():
        current_sources |= own_sources.sources(experiment)
    for folder in folders:
        recorded_code = recorded_sources(read_object(folder / file_names.ENVIRONMENT), folder)
        changed = sorted(changed_sources(recorded_code, current_sources))
        if changed:
            raise SettingError(f"{' and '.join(changed)}: changed since the runs in {index.folder} were made; {REMEDY}")


def changed_sources(recorded: object, current: own_sources.Sources) -> Iterator[str]:
    """Yield the files, and the names from a notebook or script, whose source has changed.

    Both arguments have an entry for each module and each input file, and one for the script:

        "my_models":      {"file": "/project/my_models.py", "sha256": ...}
        "model.weights":  {"file": "/project/start.pt", "sha256": ...}
        "__main__":       {"names": "Net loss", "sha256": ...}
    """
    if not isinstance(recorded, Mapping):
        return
    for key, source in recorded.items():
        is_input_file = key in own_sources.FILES
        if key == "__main__":  # only the definitions that the experiment names are hashed
            names = source["names"].split()
            if sha256(own_sources.main_code(names).encode()).hexdigest() != source["sha256"]:
                yield from names
        elif is_input_file or key not in current:  # runs may use different files, so check the recorded path
            yield from own_sources.changed_files(before={key: source}, now={})
        else:  # a module that is still in use, and may now be imported from another path
            yield from own_sources.changed_files(before={key: source}, now={key: current[key]})
