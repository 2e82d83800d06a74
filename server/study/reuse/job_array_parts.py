"""Divides the runs of a study among the jobs of an array (`--part`), so that no run ever changes its part.

With `--part 2/8`, a job executes the second of eight *parts*, in a folder of its own. The *division* maps the key of
each run to the number of its part. A *key* is like the run's id, but stays the same if the study gets more rounds.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from fedgen.errors import SettingError
from fedgen.files.shared.outages import exists, is_folder
from fedgen.server.store import file_names
from fedgen.server.store.stored_run import Index
from fedgen.server.study.planning.plan import PlannedRun, compute_run_id
from fedgen.server.study.reuse.earlier_runs import is_done
from fedgen.server.study.reuse.matching import StoredRuns

PART_FOLDER_NAME = re.compile(r"(?P<before>.*?)(?P<number>\d+)(?P<after>\D*|\D*of\D*\d+)")
"""The name of a part's folder, such as part-2 or 2-of-8."""


def select_part(
    folder: Path, runs: Sequence[PlannedRun], number: int, count: int
) -> tuple[list[PlannedRun], dict[str, int]]:
    """Return the runs of part `number` of `count`, and the division of all runs, {key: part}, for its index.

    Each new run goes to the part that has the fewest. Every part records the whole division, so that jobs agree on it
    in whichever order they start. Raises SettingError if the part gets no run.
    """
    if count == 1:
        return list(runs), {}
    if number > len(runs):
        raise SettingError(f"--part {number}/{count}: the study has {len(runs)} runs; make fewer parts")
    keys = _keys_of(runs)
    division = _earlier_division(_read_parts(folder, number, count), runs, keys, count)
    runs_per_part = dict.fromkeys(range(1, count + 1), 0)
    for key in division.keys() & set(keys):
        runs_per_part[division[key]] += 1
    for key in keys:
        if key not in division:
            division[key] = min(runs_per_part, key=lambda part: runs_per_part[part])
            runs_per_part[division[key]] += 1
    own_runs = [run for run, key in zip(runs, keys, strict=True) if division[key] == number]
    if not own_runs:
        raise SettingError(
            f"--part {number}/{count} has nothing to do: earlier commands gave all {len(runs)} runs to other parts; "
            "name new folders to divide the study again"
        )
    return own_runs, division


def _keys_of(runs: Sequence[PlannedRun]) -> list[str]:
    """Return an id for each run that stays the same when all runs get more rounds."""
    if len({run.experiment.federation.rounds for run in runs}) > 1:  # some runs may differ in nothing else
        return [run.id for run in runs]
    return [compute_run_id(run.experiment, rounds=0) for run in runs]


def _read_parts(folder: Path, number: int, count: int) -> dict[int, Index]:
    """Return {part: index} of the parts that have begun, given the folder of part `number`."""
    folders = _find_part_folders(folder, number)
    indexes = {}
    for part in range(1, count + 1):
        if part in folders and exists(folders[part] / file_names.STUDY):
            indexes[part] = Index.read(folders[part])
    return indexes


def _find_part_folders(folder: Path, number: int) -> dict[int, Path]:
    """Return {part: folder} for this folder, and for those beside it whose names differ only in their number."""
    folders = {number: folder}
    own_name = PART_FOLDER_NAME.fullmatch(folder.name)
    if not own_name or not is_folder(folder.parent):
        return folders
    offset = number - int(own_name["number"])  # the folders may be counted from 0
    for sibling in sorted(folder.parent.iterdir()):
        name = PART_FOLDER_NAME.fullmatch(sibling.name)
        if name and name["before"] == own_name["before"] and name["after"] == own_name["after"]:
            folders.setdefault(int(name["number"]) + offset, sibling)
    return folders


def _earlier_division(
    indexes: Mapping[int, Index], runs: Sequence[PlannedRun], keys: Sequence[str], count: int
) -> dict[str, int]:
    """Return {key: part} as the parts have recorded it, or else as their folders show it.

    Earlier versions recorded no division, and may have given a run to several parts. A run therefore belongs to:

    1. the part that a `recorded` division names;
    2. or else the first part that has `finished` it;
    3. or else the first part that has `listed` it among its planned runs.
    """
    finished: dict[str, int] = {}
    listed: dict[str, int] = {}
    recorded: dict[str, int] = {}
    for part, index in indexes.items():
        valid_entries = {key: owner for key, owner in index.division.items() if owner <= count}
        recorded = valid_entries | recorded  # the record of a lower part takes precedence
        runs_with_stored_names = StoredRuns(index.folder).match(runs)
        for key, run in zip(keys, runs_with_stored_names, strict=True):
            if key not in recorded and run.name in index.runs:
                listed.setdefault(key, part)
                if is_done(index.folder, run):
                    finished.setdefault(key, part)
    return listed | finished | recorded  # in rising order of precedence
