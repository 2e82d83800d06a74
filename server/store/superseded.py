"""The runs that a study has repeated after a change. No table shows them, but they count in its privacy cost.

A command moves them from runs/NAME to superseded/1/NAME, and the next such command to superseded/2/NAME. The folders
are the only record of this, and each move is atomic, so a kill loses nothing.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import count
from pathlib import Path

from fedgen.files.atomic import writing
from fedgen.server.store.file_names import METRICS, RESOLVED, RUNS, STUDY, SUPERSEDED
from fedgen.server.store.run_folder import lock_folder
from fedgen.server.store.stored_run import Record, StoredRun


def next_destination(study: Path) -> Path:
    """Return the folder into which `supersede` moves runs."""
    return next(folder for number in count(1) if not (folder := study / SUPERSEDED / str(number)).exists())


def supersede(study: Path, names: Collection[str]) -> None:
    """Move these runs of a study aside. Raises SettingError if another process uses one."""
    destination = next_destination(study)
    for name in names:
        folder = study / RUNS / name
        with lock_folder(folder), writing(destination / name):
            destination.mkdir(parents=True, exist_ok=True)
            folder.rename(destination / name)


def superseded_runs(study: Path) -> list[Path]:
    return sorted(path.parent for path in (study / SUPERSEDED).glob(f"*/*/{RESOLVED}"))


def is_superseded(run: Path, below: Path) -> bool:
    """Return whether a study that lies in the folder `below`, or is that folder, has moved this run aside."""
    homes = (folder for folder in run.parents if folder.name == SUPERSEDED and below in folder.parents)
    return any((home.parent / STUDY).is_file() for home in homes)


def superseded_privacy(study: Path) -> dict[Path, Record]:
    """Return the privacy records of the superseded runs that have shown a result. One without noise has {}."""
    logs = (folder / METRICS for folder in superseded_runs(study))
    return {log.parent: StoredRun(log.parent).privacy for log in logs if log.is_file() and log.stat().st_size}
