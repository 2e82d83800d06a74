"""Checks the Python objects of an experiment before a run starts or resumes."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from fedgen.basics.json_types import Json, Table
from fedgen.custom import objects
from fedgen.custom.naming import check_unchanged
from fedgen.errors import SettingError
from fedgen.files.keys import paths
from fedgen.server import experiment_file
from fedgen.server.run.adjustments import ADJUSTABLE
from fedgen.server.run.recorded import Recorded
from fedgen.server.store import file_names
from fedgen.settings.experiment import Experiment, parse_experiment

MAY_CHANGE = ("runtime.", "tracking.", "experiment.name", "experiment.label", "privacy.epsilon_budget")
READING = "data.dataset.reading"

EARLIER_DEFAULTS = (("eps", 0.001), ("penalty", 0.03))
"""The parameters of SPSA and GGEUR whose default is "auto", with the default that stored runs may have."""


def register_objects(experiment: Experiment, resumed: Path | None = None) -> None:
    """Select the experiment's objects. Raises SettingError if one is missing or has changed."""
    objects.prefer(experiment.objects)
    missing = []
    for key, reference in objects.references_in(experiment.model_dump()):
        if held := objects.lookup(reference):
            check_unchanged(key, held)
        else:
            missing.append(f"{key} {reference!r}")
    if missing:
        call = (
            "fedgen.run(experiment)" if resumed is None else f"fedgen.resume({str(resumed)!r}, experiment=experiment)"
        )
        raise SettingError(
            f"{' and '.join(missing)}: passed to Experiment as Python objects, which files do not store; create the "
            f"same Experiment in Python, and call {call}"
        )


def changes_in(given: Experiment, recorded: Recorded) -> Table:
    """Return the dotted keys that `given` changes for a resumed run. Raises SettingError for another experiment."""
    objects.prefer(given.objects)
    resolved = _flat(recorded.experiment({}))
    path = recorded.folder / file_names.EXPERIMENT
    begun = _flat(parse_experiment(experiment_file.read_text(path), str(path))) if path.exists() else resolved
    now = _flat(given)
    changes = {key: now.get(key) for key in now | begun if now.get(key) not in (begun.get(key), resolved.get(key))}
    if changes.get(READING, 0) > resolved.get(READING, 0) > 0:  # the default has risen, and the run keeps its own
        del changes[READING]
    for key, value in list(changes.items()):
        if key in ("federation.rounds", *ADJUSTABLE) or key.startswith(MAY_CHANGE):
            continue
        if _differs_only_in_defaults(key.rpartition(".")[2], value, begun.get(key)):  # the run keeps its own
            del changes[key]
            continue
        why = ""
        if any(objects.references_in([value, begun.get(key)])):
            why = (
                "; an object counts by its code, the variables that it reads, its data and its initial weights, so "
                "call torch.manual_seed before you create a module"
            )
        raise SettingError(
            f"{recorded.folder} began with {key} = {begun.get(key)!r}, and the experiment has {value!r}; pass the "
            f"same, or start a new run{why}"
        )
    return changes


def _differs_only_in_defaults(name: str, given: Json, stored: Json) -> bool:
    """Return whether a setting equals the stored one, except where one of `EARLIER_DEFAULTS` has become "auto"."""
    if isinstance(given, list) and isinstance(stored, list):
        return len(given) == len(stored) and all(map(partial(_differs_only_in_defaults, name), given, stored))
    if isinstance(given, dict) and isinstance(stored, dict):
        same_keys = given.keys() == stored.keys()
        return same_keys and all(_differs_only_in_defaults(key, given[key], stored[key]) for key in given)
    return given == stored or (given == "auto" and (name, stored) in EARLIER_DEFAULTS)


def _flat(experiment: Experiment) -> Table:
    return dict(paths(experiment.model_dump(mode="json")))
