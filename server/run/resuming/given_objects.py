"""Checks the Python objects of an experiment before a run starts or resumes."""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from fedgen.basics.json_types import Table
from fedgen.custom import objects
from fedgen.custom.object_names import check_unchanged
from fedgen.errors import ClientCountError, SettingError
from fedgen.files.keys import paths
from fedgen.files.shared.outages import exists
from fedgen.migrations.apply_history import earlier_defaults, with_earlier_defaults, with_equivalent_defaults
from fedgen.server import experiment_file
from fedgen.server.run.resuming.allowed_changes import ADJUSTABLE
from fedgen.server.run.resuming.derived_defaults import with_derived_as_begun
from fedgen.server.run.resuming.initial_weights import find_substitutes, finished_error
from fedgen.server.run.resuming.object_values import find_changed_objects, other_python
from fedgen.server.run.resuming.restoring import describe_restoring
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.store import file_names
from fedgen.server.store.moved_project import DATASET, PATH_IN_OBJECT, as_overrides, find_moves
from fedgen.server.store.script_names import inverse, present_names, renamed, script_of
from fedgen.server.store.stored_experiments import experiment_in
from fedgen.server.store.stored_run import CHANGED_DEFAULTS, StoredRun
from fedgen.settings.experiment import Experiment, written_by_user
from fedgen.settings.parsing import parse_experiment
from fedgen.settings.text_encoding import changed_encoding, without_encoding

MAY_CHANGE = ("runtime.", "tracking.", "experiment.name", "experiment.label", "privacy.epsilon_budget")
READING = "data.dataset.reading"

ACCEPTED_OBJECTS = "accepted_objects"
"""In environment.json: the references of the objects that `accept_code` has let take the place of the run's own."""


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


def substitutes_for(given: Experiment, recorded: Recorded) -> dict[str, objects.HeldObject]:
    """Return the modules with other initial weights, by dotted key. Raises SettingError if the run has finished."""
    run = StoredRun(recorded.folder)
    substitutes = find_substitutes(given, run.config, recorded.environment)
    if substitutes and run.has_finished:
        raise finished_error(recorded.folder, substitutes)
    return substitutes


def with_accepted_objects(recorded: Recorded, given: Experiment) -> Recorded:
    """Note the objects that `changes_in` has accepted, so that the next start does not refuse them again."""
    stored = {reference for _, reference in objects.references_in(StoredRun(recorded.folder).config)}
    stored |= (recorded.code.object_values or {}).keys()
    accepted = [held.reference for held in given.objects if not held.aliases.keys().isdisjoint(stored)]
    return replace(recorded, environment={**recorded.environment, ACCEPTED_OBJECTS: accepted}) if accepted else recorded


def changes_in(
    given: Experiment, recorded: Recorded, substituted: Collection[str] = (), accept_code: bool = False
) -> Table:
    """Return the dotted keys that `given` changes for a resumed run. Raises SettingError for another experiment.

    With `accept_code`, an object that only holds other values takes the place of the stored one.
    """
    # 1. Flatten three experiments to dotted keys: the one with which the run has `begun`, its `resolved` form, and the
    # one that is given `now`. The last gets the defaults that applied when the run began.
    objects.prefer(given.objects)
    stored = recorded.experiment({})
    path = recorded.folder / file_names.EXPERIMENT
    script = script_of(recorded.environment)
    first = experiment_in(experiment_file.read_text(path), str(path), script) if exists(path) else stored
    defaults = earlier_defaults(first.model_dump(), recorded.environment.get(CHANGED_DEFAULTS, ()))
    resolved, begun = _flat(stored), _flat(first)
    given = with_derived_as_begun(given, first, StoredRun(recorded.folder))
    as_written = parse_experiment(experiment_file.dump(given))  # which completes nested components as in the files
    now = _flat(as_written, defaults, written_by_user(given)) | {key: resolved[key] for key in substituted}

    # 2. Refer to each object as the run does, so that neither an earlier form of its reference nor other values in it
    # show up as a changed setting.
    now = renamed(now, inverse(present_names(resolved, script, now)))
    now = objects.rename_references(now, objects.earlier_references(now, stored=begun))
    stored_values, python = recorded.code.object_values or {}, other_python(recorded.environment)
    changed_objects = list(find_changed_objects(now, begun, stored_values, python))
    now = objects.rename_references(now, {each.current: each.stored for each in changed_objects})

    # 3. A key has changed if it matches neither stored form. The new path of moved data is kept apart.
    moves = {} if stored.cross_silo else find_moves(resolved, now)
    changes = {
        key: now.get(key)
        for key in now | begun
        if key not in moves and not any(_is_same(key, now, other) for other in (begun, resolved))
    }
    if changes.get(READING, 0) > resolved.get(READING, 0) > 0:  # the default has risen, and the run keeps its own
        del changes[READING]
    if "checkpoint_every" not in given.runtime.model_fields_set:  # and likewise a number that was the default
        changes.pop("runtime.checkpoint_every", None)

    # 4. Of the changes that affect the result, only the adjustable ones are accepted.
    affecting = [key for key in changes if key != "federation.rounds" and not key.startswith(MAY_CHANGE)]
    refused = [key for key in affecting if key not in ADJUSTABLE]
    if not refused:
        for each in changed_objects:
            if not accept_code and each.current not in recorded.environment.get(ACCEPTED_OBJECTS, ()):
                raise recorded.changed_code_error(each.describe("this run began"))
            each.accept()
        tables = stored.model_dump(mode="json")
        return changes | as_overrides(tables, moves) | changed_encoding(tables, given.model_dump())

    # 5. Name the first refused key, and how to restore the experiment.
    key, why = refused[0], ""
    if key == "data.partition.lists" and stored.data.legacy_order:
        why = "; if the lists come from fedgen.load_data, data.legacy_order = true gives it its earlier order"
    elif key.startswith(DATASET) and any(objects.references_in([changes[key], begun.get(key)])):
        why = f"; {PATH_IN_OBJECT}"
    elif any(objects.references_in([changes[key], begun.get(key)])):
        why = (
            "; an object counts by its code, the variables that it reads, its data and its initial weights, so call "
            "torch.manual_seed before you create a module"
        )
    advice = describe_restoring(first.model_dump(mode="json"), given, affecting)
    kind = ClientCountError if "data.clients" in affecting else SettingError
    raise kind(
        f"{recorded.folder} began with {key} = {begun.get(key)!r}, and the experiment has {changes[key]!r}; pass the "
        f"same{f' ({advice})' if advice else ''}, or start a new run{why}"
    )


def _is_same(key: str, first: Table, second: Table) -> bool:
    if key == "federation.cohort":  # in which the count 1 is not the fraction 1.0
        return repr(first[key]) == repr(second[key])
    return first.get(key) == second.get(key)


def _flat(experiment: Experiment, defaults: Collection[str] = (), written: Table | None = None) -> Table:
    """Return the settings by dotted key, with the named earlier defaults in place of those not `written`."""
    tables = with_earlier_defaults(experiment.model_dump(mode="json"), defaults, written=written)
    return dict(paths(with_equivalent_defaults(without_encoding(tables))))
