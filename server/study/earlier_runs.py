"""Reads what the runs of a study's earlier commands have finished, and with which versions they began."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedgen import registry
from fedgen.aggregation.function import FunctionRule
from fedgen.attacks.function import FunctionAttack
from fedgen.basics.json_types import Table
from fedgen.data.hub_datasets import dataset_revision
from fedgen.errors import SettingError
from fedgen.federation.pretrained import DATASETS, hub_dataset, named_in, pin_revisions
from fedgen.files.keys import get
from fedgen.server.store import file_names
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.matching import LEGACY
from fedgen.server.study.plan import Planned, id_of
from fedgen.settings.experiment import Experiment

USE_ANOTHER_FOLDER = "name another folder with --out (out= in Python)"


def begun_folders(index: Index) -> list[Path]:
    return [folder for folder in index.folders if (folder / file_names.RESOLVED).is_file()]


def is_done(folder: Path, run: Planned) -> bool:
    """Return whether a run has all of its rounds, or has stopped early as its experiment specifies."""
    home = folder / file_names.RUNS / run.name
    try:
        state = read_object(home / file_names.RESULT).get("state")
    except SettingError:
        return False
    ended = state in ("completed", "degraded")
    return ended and (run.name.endswith(run.id) or _planned_rounds(home) >= run.experiment.federation.rounds)


def was_continued(folder: Path, run: Planned) -> bool:
    """Return whether a run was selected and continued beyond the requested rounds, and so has completed them."""
    home = folder / file_names.RUNS / run.name
    return (home / file_names.RESOLVED).is_file() and _planned_rounds(home) > run.experiment.federation.rounds


def legacy_notes(folder: Path, runs: Sequence[Planned]) -> list[str]:
    """Return a note if some of these runs began with the arguments that earlier versions passed to functions."""
    count = sum(_calls_function(run.experiment) and _began_as_legacy(folder, run) for run in runs)
    if not count:
        return []
    return [
        f"an earlier version began {count} of these {len(runs)} runs; their custom rule or attack keeps the arguments "
        f"of that version ({LEGACY}, see docs/upgrading.md); to repeat them with the current ones, {USE_ANOTHER_FOLDER}"
    ]


def _calls_function(experiment: Experiment) -> bool:
    chosen = {"rule": experiment.aggregation.rule.name, "attack": experiment.byzantine.attack.name}
    classes = [registry.declared_class(kind, name) for kind, name in chosen.items() if ":" in name]
    return any(issubclass(each, FunctionRule | FunctionAttack) for each in classes)


def _began_as_legacy(folder: Path, run: Planned) -> bool:
    path = folder / file_names.RUNS / run.name / file_names.RESOLVED
    if run.experiment.aggregation.legacy_arguments or not path.is_file():
        return False
    return bool(get(tomllib.loads(path.read_text("utf-8")), LEGACY, True))


def with_rounds(run: Planned, rounds: int) -> Planned:
    """Return the run with this number of rounds, under the same name."""
    experiment = run.experiment.replace(federation={"rounds": rounds})
    return replace(run, id=id_of(experiment, rounds), experiment=experiment)


def _planned_rounds(folder: Path) -> int:
    planned: int = tomllib.loads((folder / file_names.RESOLVED).read_text("utf-8"))["federation"]["rounds"]
    return planned


def revisions_of(index: Index, runs: Sequence[Planned], resizings: dict[str, Table]) -> dict[str, str]:
    """Return {model or data set of the Hub: commit} for all runs of a study, keeping those with which it began."""
    revisions: dict[str, str] = {}
    for folder in begun_folders(index):
        environment = read_object(folder / file_names.ENVIRONMENT)
        revisions |= {model["name"]: model["revision"] for model in get(environment, "pretrained.models", [])}
        if name := get(environment, "hub_dataset.name"):
            revisions[f"{DATASETS}{name}"] = get(environment, "hub_dataset.revision")
    for run in runs:
        source = hub_dataset(run.experiment)
        if source and not source.params.get("revision") and f"{DATASETS}{source.name}" not in revisions:
            revisions[f"{DATASETS}{source.name}"] = dataset_revision(source.name, None)
        if not any(choice.params.get("revision") for choice in (run.experiment.model, run.experiment.data.dataset)):
            for model in named_in(pin_revisions(run.experiment, revisions, resizings)):
                revisions.setdefault(model.name, model.revision)
    return revisions
