"""Reads what the runs of a study's earlier commands have finished, and with which versions they began.

`folder` is that of the study. A run's id hashes its settings and its number of rounds, and its own folder is named
after its first id. Take "lr=0.1-3fa9c1d2e4", which has completed 10 rounds:

- If a command asks for 20 rounds, the run keeps that name but gets another id. It `is_done` once it has all 20.
- If `sweep.select.rounds` has extended it to 20 and a command asks for 10 again, it `was_continued`.
"""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedgen import registry
from fedgen.aggregation.function import FunctionRule
from fedgen.attacks.function import FunctionAttack
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.server.store import file_names
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.matching import LEGACY_ARGUMENTS_KEY
from fedgen.server.study.plan import PlannedRun, compute_run_id
from fedgen.settings.experiment import Experiment

USE_ANOTHER_FOLDER = "name another folder with --out (out= in Python)"


def begun_folders(index: Index) -> list[Path]:
    """Return the folders of the runs that have begun. A run writes its resolved settings when it begins."""
    return [folder for folder in index.folders if (folder / file_names.RESOLVED).is_file()]


def is_done(folder: Path, run: PlannedRun) -> bool:
    """Return whether a run has all of its rounds, or has stopped early as its experiment specifies."""
    run_folder = folder / file_names.RUNS / run.name
    try:
        state = read_object(run_folder / file_names.RESULT).get("state")
    except SettingError:
        return False
    if state not in ("completed", "degraded"):
        return False
    has_original_rounds = run.name.endswith(run.id)
    return has_original_rounds or _read_planned_rounds(run_folder) >= run.experiment.federation.rounds


def was_continued(folder: Path, run: PlannedRun) -> bool:
    """Return whether `sweep.select.rounds` has extended a run, which has therefore completed the requested rounds."""
    run_folder = folder / file_names.RUNS / run.name
    has_begun = (run_folder / file_names.RESOLVED).is_file()
    return has_begun and _read_planned_rounds(run_folder) > run.experiment.federation.rounds


def legacy_notes(folder: Path, runs: Sequence[PlannedRun]) -> list[str]:
    """Return a note if some of these runs began with the arguments that earlier versions passed to functions."""
    count = sum(_calls_function(run.experiment) and _began_as_legacy(folder, run) for run in runs)
    if not count:
        return []
    return [
        f"an earlier version began {count} of these {len(runs)} runs; their custom rule or attack keeps the arguments "
        f"of that version ({LEGACY_ARGUMENTS_KEY}, see docs/upgrading.md); to repeat them with the current ones, "
        f"{USE_ANOTHER_FOLDER}"
    ]


def _calls_function(experiment: Experiment) -> bool:
    """Return whether the rule or the attack is a function of the user's."""
    chosen = {"rule": experiment.aggregation.rule.name, "attack": experiment.byzantine.attack.name}
    classes = [registry.declared_class(kind, name) for kind, name in chosen.items() if names_custom_code(name)]
    return any(issubclass(each, FunctionRule | FunctionAttack) for each in classes)


def _began_as_legacy(folder: Path, run: PlannedRun) -> bool:
    """Return whether a run began with `aggregation.legacy_arguments`, although the study does not set that."""
    path = folder / file_names.RUNS / run.name / file_names.RESOLVED
    if run.experiment.aggregation.legacy_arguments or not path.is_file():
        return False
    stored_settings = tomllib.loads(path.read_text("utf-8"))
    # The versions that lacked this key always passed the legacy arguments.
    return bool(get(stored_settings, LEGACY_ARGUMENTS_KEY, True))


def with_rounds(run: PlannedRun, rounds: int) -> PlannedRun:
    """Return the run with this number of rounds, under the same name."""
    experiment = run.experiment.replace(federation={"rounds": rounds})
    return replace(run, id=compute_run_id(experiment, rounds), experiment=experiment)


def _read_planned_rounds(run_folder: Path) -> int:
    """Return the number of rounds in a run's stored settings, whether or not it has completed them."""
    planned: int = tomllib.loads((run_folder / file_names.RESOLVED).read_text("utf-8"))["federation"]["rounds"]
    return planned
