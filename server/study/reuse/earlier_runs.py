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
from functools import lru_cache
from pathlib import Path

from fedgen import registry
from fedgen.aggregation.custom_rule import FunctionRule
from fedgen.attacks.custom_attack import FunctionAttack
from fedgen.basics.notes import Topic, WarningNote
from fedgen.custom.origin import names_custom_code
from fedgen.files.keys import get
from fedgen.files.shared.outages import is_file, read_utf8
from fedgen.server.store import file_names
from fedgen.server.store.stored_run import Index, StoredRun
from fedgen.server.study.planning.plan import PlannedRun, compute_run_id
from fedgen.server.study.reuse.matching import LEGACY_ARGUMENTS_KEY, ROUNDS_KEY
from fedgen.settings.experiment import Experiment, with_values

USE_ANOTHER_FOLDER = "name another folder with --out (out= in Python)"
RERUN_CHANGED = "repeat those runs with --rerun-changed (rerun_changed=True)"


def begun_folders(index: Index) -> list[Path]:
    """Return the folders of the runs that have begun. A run writes its resolved settings when it begins."""
    return [folder for folder in index.folders if is_file(folder / file_names.RESOLVED)]


def is_done(folder: Path, run: PlannedRun) -> bool:
    """Return whether a run has all of its rounds, or has stopped early as its experiment specifies."""
    rounds = read_rounds(folder, run)
    has_enough_rounds = rounds is not None and rounds >= run.experiment.federation.rounds
    return has_enough_rounds and StoredRun(folder / file_names.RUNS / run.name).has_finished


def was_continued(folder: Path, run: PlannedRun) -> bool:
    """Return whether `sweep.select.rounds` has extended a run, which has therefore completed the requested rounds."""
    return (read_rounds(folder, run) or 0) > run.experiment.federation.rounds


def read_rounds(folder: Path, run: PlannedRun, file_name: str = file_names.RESOLVED) -> int | None:
    """Return the rounds in a run's stored settings, whether or not it has completed them; None if it has not begun."""
    try:
        return _rounds_in(read_utf8(folder / file_names.RUNS / run.name / file_name))
    except (OSError, ValueError):
        return None


@lru_cache(maxsize=4096)  # a command asks several times for each run, and parsing takes milliseconds
def _rounds_in(settings: str) -> int | None:
    rounds: int | None = get(tomllib.loads(settings), ROUNDS_KEY)
    return rounds


def legacy_notes(folder: Path, runs: Sequence[PlannedRun]) -> list[WarningNote]:
    """Return a note if some of these runs began with the arguments that earlier versions passed to functions."""
    count = sum(_calls_function(run.experiment) and _began_as_legacy(folder, run) for run in runs)
    if not count:
        return []
    text = (
        f"an earlier version began {count} of these {len(runs)} runs; their custom rule or attack keeps the arguments "
        f"of that version ({LEGACY_ARGUMENTS_KEY}, see docs/upgrading.md); to repeat them with the current ones, "
        f"{USE_ANOTHER_FOLDER}"
    )
    return [Topic.LEGACY.warning(text)]


def _calls_function(experiment: Experiment) -> bool:
    """Return whether the rule or the attack is a function of the user's."""
    chosen = {"rule": experiment.aggregation.rule.name, "attack": experiment.byzantine.attack.name}
    classes = [registry.declared_class(kind, name) for kind, name in chosen.items() if names_custom_code(name)]
    return any(issubclass(each, FunctionRule | FunctionAttack) for each in classes)


def _began_as_legacy(folder: Path, run: PlannedRun) -> bool:
    """Return whether a run began with `aggregation.legacy_arguments`, although the study does not set that."""
    path = folder / file_names.RUNS / run.name / file_names.RESOLVED
    if run.experiment.aggregation.legacy_arguments or not is_file(path):
        return False
    stored_settings = tomllib.loads(read_utf8(path))
    # The versions that lacked this key always passed the legacy arguments.
    return bool(get(stored_settings, LEGACY_ARGUMENTS_KEY, True))


def with_rounds(run: PlannedRun, rounds: int) -> PlannedRun:
    """Return the run with this number of rounds, under the same name."""
    experiment = with_values(run.experiment, federation={"rounds": rounds})
    return replace(run, id=compute_run_id(experiment, rounds), experiment=experiment)
