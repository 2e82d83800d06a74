"""Reads what the runs of a study's earlier commands have finished, and with which versions they began.

`folder` is that of the study. The name of a run's own folder ends in the id with which it was first planned. That id
covers the number of rounds, so a run that is continued for more rounds has a name that does not end in its id.
"""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedgen import registry
from fedgen.aggregation.function import FunctionRule
from fedgen.attacks.function import FunctionAttack
from fedgen.basics.json_types import Table
from fedgen.custom.origin import names_custom_code
from fedgen.data.hub_datasets import dataset_revision
from fedgen.errors import SettingError
from fedgen.federation.pretrained import DATASETS, hub_dataset, list_hub_models, pin_revisions
from fedgen.files.keys import get
from fedgen.server.store import file_names
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.matching import LEGACY_ARGUMENTS_KEY
from fedgen.server.study.plan import PlannedRun, compute_run_id
from fedgen.settings.experiment import Experiment

USE_ANOTHER_FOLDER = "name another folder with --out (out= in Python)"


def begun_folders(index: Index) -> list[Path]:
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
    return has_original_rounds or _planned_rounds(run_folder) >= run.experiment.federation.rounds


def was_continued(folder: Path, run: PlannedRun) -> bool:
    """Return whether a run was selected and continued beyond the requested rounds, and so has completed them."""
    run_folder = folder / file_names.RUNS / run.name
    return (run_folder / file_names.RESOLVED).is_file() and _planned_rounds(
        run_folder
    ) > run.experiment.federation.rounds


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
    return bool(
        get(tomllib.loads(path.read_text("utf-8")), LEGACY_ARGUMENTS_KEY, True)
    )  # versions without the key behaved so


def with_rounds(run: PlannedRun, rounds: int) -> PlannedRun:
    """Return the run with this number of rounds, under the same name."""
    experiment = run.experiment.replace(federation={"rounds": rounds})
    return replace(run, id=compute_run_id(experiment, rounds), experiment=experiment)


def _planned_rounds(folder: Path) -> int:
    planned: int = tomllib.loads((folder / file_names.RESOLVED).read_text("utf-8"))["federation"]["rounds"]
    return planned


def choose_hub_revisions(index: Index, runs: Sequence[PlannedRun], resizings: dict[str, Table]) -> dict[str, str]:
    """Return {model or data set of the Hub: commit} for all runs of a study, keeping those with which it began.

    `resizings` is the cache of `pin_revisions`.
    """
    revisions = _read_revisions(index)
    for run in runs:  # the others get the newest commit
        source = hub_dataset(run.experiment)
        if source and not source.params.get("revision") and f"{DATASETS}{source.name}" not in revisions:
            revisions[f"{DATASETS}{source.name}"] = dataset_revision(source.name, None)
        is_pinned = run.experiment.model.params.get("revision") or run.experiment.data.dataset.params.get("revision")
        if not is_pinned:
            for model in list_hub_models(pin_revisions(run.experiment, revisions, resizings)):
                revisions.setdefault(model.name, model.revision)
    return revisions


def _read_revisions(index: Index) -> dict[str, str]:
    """Return the commits that the stored runs have used."""
    revisions: dict[str, str] = {}
    for folder in begun_folders(index):
        environment = read_object(folder / file_names.ENVIRONMENT)
        for model in get(environment, "pretrained.models", []):
            revisions[model["name"]] = model["revision"]
        dataset_name = get(environment, "hub_dataset.name")
        if dataset_name:
            revisions[f"{DATASETS}{dataset_name}"] = get(environment, "hub_dataset.revision")
    return revisions
