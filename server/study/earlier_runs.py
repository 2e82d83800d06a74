"""Checks whether the runs of a study's earlier commands are done, and whether their code and data are unchanged."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from fedgen import registry
from fedgen.aggregation.function import FunctionRule
from fedgen.attacks.function import FunctionAttack
from fedgen.basics.json_types import Table
from fedgen.data.hub_datasets import dataset_revision
from fedgen.errors import SettingError
from fedgen.federation.pretrained import DATASETS, hub_dataset, named_in, pin_revisions
from fedgen.federation.samples import load_dataset
from fedgen.files.keys import get
from fedgen.server.experiment_file import read_text
from fedgen.server.run.changes import CodeChanges, CurrentVariables, compare_samples
from fedgen.server.store import file_names, own_sources
from fedgen.server.store.moved import code_at
from fedgen.server.store.old_formats import reading_day_of
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import Index
from fedgen.server.study.matching import LEGACY
from fedgen.server.study.plan import Planned, id_of
from fedgen.settings.experiment import Experiment, parse_experiment, with_reading_day


def is_done(folder: Path, run: Planned) -> bool:
    """Return whether a run has all of its rounds, or has stopped early as its experiment specifies."""
    home = folder / file_names.RUNS / run.name
    try:
        state = read_object(home / file_names.RESULT).get("state")
    except SettingError:
        return False
    ended = state in ("completed", "degraded")
    return ended and (run.name.endswith(run.id) or _rounds(home) >= run.experiment.federation.rounds)


def was_continued(folder: Path, run: Planned) -> bool:
    """Return whether a run was selected and continued beyond the requested rounds, and so has completed them."""
    home = folder / file_names.RUNS / run.name
    return (home / file_names.RESOLVED).is_file() and _rounds(home) > run.experiment.federation.rounds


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


def _rounds(folder: Path) -> int:
    planned: int = tomllib.loads((folder / file_names.RESOLVED).read_text("utf-8"))["federation"]["rounds"]
    return planned


USE_ANOTHER_FOLDER = "name another folder with --out (out= in Python)"


def check_unchanged(index: Index, runs: Sequence[Planned], accept_code: bool) -> tuple[Index, list[str]]:
    """Return the index with the hashes for the runs that have not begun, and notes on what could not be compared.

    Raises SettingError if data or (unless `accept_code`) code or its variables have changed since a run began.
    """
    changes, hashes, present = (
        _check_files_and_data(index, runs, accept_code),
        dict(index.variables),
        CurrentVariables(),
    )
    for run in runs:
        folder = index.folder / file_names.RUNS / run.name
        if (folder / file_names.RESOLVED).is_file():
            changes |= present.compare(hashes.get(run.name, {}), run.experiment, folder)
        elif now := present.hashes(run.experiment, folder):
            hashes[run.name] = now
    if changes.changed and not accept_code:
        raise SettingError(
            f"{changes.describe_changed(f'the runs in {index.folder} were made')}; {USE_ANOTHER_FOLDER}, or keep those "
            "runs with --accept-code (accept_code=True)"
        )
    notes = []
    if changes.unknown and not accept_code:
        unknown = changes.describe_unknown()
        notes.append(f"the runs in {index.folder} are reused, but {unknown}; if it has changed, {USE_ANOTHER_FOLDER}")
    return replace(index, variables=hashes), notes


def _check_files_and_data(index: Index, runs: Sequence[Planned], accept_code: bool) -> CodeChanges:
    """Raise SettingError as `check_unchanged` does, and return what cannot be compared."""
    changes = CodeChanges()
    begun = [folder for folder in index.folders if (folder / file_names.RESOLVED).is_file()]
    now: own_sources.Sources = {}
    for run in {own_sources.named_modules(run.experiment): run for run in runs}.values() if begun else ():
        now |= own_sources.sources(run.experiment)
    seen = set[str]()
    planned = [run.experiment.data.dataset for run in runs]
    for folder in begun:
        environment = read_object(folder / file_names.ENVIRONMENT)
        if not accept_code and (changed := sorted(changed_sources(code_at(environment, folder), now))):
            raise SettingError(
                f"{' and '.join(changed)}: changed since the runs in {index.folder} were made; "
                f"{USE_ANOTHER_FOLDER}, or keep those runs with --accept-code (accept_code=True)"
            )
        data = tomllib.loads((folder / file_names.RESOLVED).read_text("utf-8"))["data"]
        settings = json.dumps([data["dataset"], data["standardise"], data.get("standardise_images")], default=str)
        if settings not in seen and data["feature_skew"]["name"] == "none":  # skewed features have a different hash
            seen.add(settings)
            experiment = parse_experiment(read_text(folder / file_names.RESOLVED), str(folder / file_names.RESOLVED))
            chosen = experiment.data.dataset
            readings = {each.params.get("reading") for each in planned if each.name == chosen.name} - {None}
            if len(readings) == 1:  # further runs would read the samples with this version
                experiment = experiment.replace(data={"dataset": {**chosen.model_dump(), "reading": readings.pop()}})
            experiment = with_reading_day(experiment, reading_day_of(environment))
            dataset = load_dataset(experiment).dataset
            if (changes := changes | compare_samples(environment["data"], dataset)).changed:
                recorded = environment["data"]["sha256"]
                if recorded != dataset.sha256 and recorded in _by_earlier_readings(experiment):
                    raise SettingError(
                        f"data.dataset {dataset.name!r} is parsed differently than when the runs in {index.folder} "
                        f"were made: resume them one by one, which keeps their samples, or {USE_ANOTHER_FOLDER}"
                    )
                raise SettingError(
                    f"data.dataset {dataset.name!r} has changed since the runs in {index.folder} were made; restore "
                    f"the data, or {USE_ANOTHER_FOLDER}"
                )
    return changes


def revisions_of(index: Index, runs: Sequence[Planned], resizings: dict[str, Table]) -> dict[str, str]:
    """Return {model or data set of the Hub: commit} for all runs of a study, keeping those with which it began."""
    begun = [folder / file_names.ENVIRONMENT for folder in index.folders if (folder / file_names.RESOLVED).is_file()]
    revisions: dict[str, str] = {}
    for environment in map(read_object, begun):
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


def _by_earlier_readings(experiment: Experiment) -> Iterator[str]:
    """Yield the hashes of the samples under earlier versions of the reader, if the data set has any."""
    chosen = experiment.data.dataset
    readings = [{**chosen.model_dump(), "reading": reading} for reading in range(1, chosen.params.get("reading", 1))]
    for dataset in [*readings, *([chosen.model_dump()] if experiment.data.standardise else [])]:
        with suppress(SettingError):
            earlier_settings = {"dataset": dataset, "standardise_images": "pixel"}
            yield load_dataset(experiment.replace(data=earlier_settings)).dataset.sha256


def changed_sources(code: object, now: own_sources.Sources) -> Iterator[str]:
    """Yield the files, and the names from a notebook or script, whose source has changed."""
    for module, source in code.items() if isinstance(code, Mapping) else ():
        if module == "__main__":
            names = source["names"].split()
            if sha256(own_sources.main_code(names).encode()).hexdigest() != source["sha256"]:
                yield from names
        else:
            known = module in now and module not in own_sources.FILES
            yield from own_sources.changed_files({module: source}, {module: now[module]} if known else {})
