"""The runs that a study has repeated after a change. No table shows them, but they count in its privacy cost.

A command moves them from runs/NAME to superseded/1/NAME, and the next such command to superseded/2/NAME. The folders
are the only record of this. Where a folder cannot be renamed, as in a bucket, it is copied. The copy has the file
`COPYING` until the original is gone, and counts from the moment at which the original loses its resolved.toml.
"""

import shutil
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

from fedgen.files.atomic import sync, write_text, writing
from fedgen.files.shared.outages import exists, is_file, is_folder, list_folder, size_of, with_retries
from fedgen.files.shared.ownership import check_owner
from fedgen.server.store.file_names import METRICS, RESOLVED, RUNS, STUDY, SUPERSEDED
from fedgen.server.store.run_folder import lock_folder
from fedgen.server.store.stored_run import Record, StoredRun

COPYING = ".copying"


def next_destination(study: Path) -> Path:
    """Return the folder into which `supersede` moves runs."""
    return next(folder for number in count(1) if not exists(folder := study / SUPERSEDED / str(number)))


def supersede(study: Path, names: Collection[str]) -> None:
    """Move these runs of a study aside. Raises SettingError if another process uses one."""
    destination = next_destination(study)
    for name in names:
        run, moved = study / RUNS / name, destination / name
        with lock_folder(run):  # which is released at once, as Windows cannot rename a folder with an open file
            check_owner(run)
        with writing(moved):
            destination.mkdir(parents=True, exist_ok=True)
        try:
            run.rename(moved)
        except OSError:
            if exists(run):  # a server may report an error although it has renamed the folder
                _move_by_copying(run, moved)


def _move_by_copying(run: Path, copy: Path) -> None:
    write_text(copy / COPYING, "")
    with writing(copy):
        _copy_folder(run, copy)
        check_owner(run)
        (run / RESOLVED).unlink()
    _end_copying(run, copy)


def _copy_folder(source: Path, target: Path) -> None:
    """Copy only the contents, as some file systems refuse to set permissions and times."""
    target.mkdir(exist_ok=True)
    for path in list_folder(source):
        if is_folder(path):
            _copy_folder(path, target / path.name)
        else:
            with_retries(partial(_copy_file, path, target / path.name))
    sync(target)


def _copy_file(source: Path, target: Path) -> None:
    shutil.copyfile(source, target)
    sync(target)


def _end_copying(run: Path, copy: Path) -> None:
    """Delete the original if the copy counts, and otherwise the copy. The mark goes last."""
    with writing(copy):
        if not is_file(run / RESOLVED):
            if exists(run):
                shutil.rmtree(run)
            (copy / COPYING).unlink()
            return
        (copy / RESOLVED).unlink(missing_ok=True)
        shutil.rmtree(copy)
    with suppress(OSError):  # it has other runs
        copy.parent.rmdir()


def finish_interrupted_moves(study: Path) -> None:
    """Complete or undo the copies of a killed command. That must happen before any run begins in the study."""
    for mark in list_folder(study / SUPERSEDED, f"*/*/{COPYING}"):
        _end_copying(study / RUNS / mark.parent.name, mark.parent)


def superseded_runs(study: Path) -> list[Path]:
    """Return the runs that were moved aside, without the copies whose originals still count."""
    folders = [path.parent for path in list_folder(study / SUPERSEDED, f"*/*/{RESOLVED}")]
    return [each for each in folders if not (exists(each / COPYING) and exists(study / RUNS / each.name / RESOLVED))]


def is_superseded(run: Path, below: Path) -> bool:
    """Return whether a study that lies in the folder `below`, or is that folder, has moved this run aside."""
    homes = (folder for folder in run.parents if folder.name == SUPERSEDED and below in folder.parents)
    return any(is_file(home.parent / STUDY) for home in homes)


def superseded_privacy(study: Path) -> dict[Path, Record]:
    """Return the privacy records of the superseded runs that have shown a result. One without noise has {}."""
    return {folder: StoredRun(folder).privacy for folder in superseded_runs(study) if size_of(folder / METRICS)}
