"""Warns if a study keeps the defaults or the plan of the earlier version of fedgen that began it."""

from collections import Counter
from collections.abc import Sequence

from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic, WarningNote
from fedgen.custom.origin import names_custom_code
from fedgen.federation.defaults.model_objects import load_custom_module, pretrained_models_in
from fedgen.files.keys import get
from fedgen.migrations import apply_history
from fedgen.server.compare.differences import as_hashable, changed_settings, result_affecting_settings
from fedgen.server.formatting import join_words
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.matching import DATA_READER_KEYS, StoredRuns
from fedgen.settings.choice import format_value
from fedgen.settings.experiment import Experiment
from fedgen.settings.regression_defaults import FOR_REGRESSION

OBJECT_DEFAULTS = {
    "training.auto_optimizer": ("training.optimizer", "sgd"),
    "training.auto_schedule": ("training.schedule", "constant"),
    "training.method.limit_adapters": ("training.method.limit_adapters", True),
    "model.legacy_object": ("model.legacy_object", True),
}
"""Keys that matter only if the model holds a pretrained one -> the setting that gives their earlier default."""

UNSET_MEANT = {"data.split_seed": "experiment.seed", "aggregation.weights": '"samples"'}
"""What the absence of these settings stood for before they got a derived default."""


def _describe(key: str, value: object) -> str:
    return f"{key} = {UNSET_MEANT[key] if value is None and key in UNSET_MEANT else format_value(value)}"


def kept_default_warnings(
    stored: StoredRuns, planned: Sequence[PlannedRun], matched: Sequence[PlannedRun]
) -> list[WarningNote]:
    """Warn of each setting in which `matched`, the result of `stored.match(planned)`, keeps an earlier value."""
    counts = Counter[str]()
    is_pretrained: dict[str, bool] = {}  # by model.name, as a function has to be called to find out
    for planned_run, matched_run in zip(planned, matched, strict=True):
        kept = _replaced_defaults(planned_run, matched_run) | stored.differing_stored_values(matched_run)
        of_objects = dict(OBJECT_DEFAULTS[key] for key in kept if key in OBJECT_DEFAULTS)
        if "training.optimizer" in of_objects and planned_run.experiment.training.auto_optimizer == FOR_REGRESSION:
            of_objects = {"training.optimizer.lr": matched_run.experiment.training.optimizer.params["lr"]}
        model = matched_run.experiment.model
        if of_objects and model.name not in is_pretrained:
            is_named = not names_custom_code(model.name)
            is_pretrained[model.name] = is_named or bool(pretrained_models_in(load_custom_module(model)))
        # An earlier reading mostly gives the same samples. The corrections warn of the stored runs that it affects.
        unreported = (*OBJECT_DEFAULTS, *DATA_READER_KEYS, "data.split_reading")
        kept = {key: value for key, value in kept.items() if key not in unreported}
        kept |= of_objects if is_pretrained.get(model.name) else {}
        counts.update(_describe(key, value) for key, value in kept.items())
    return [
        Topic.LEGACY.warning(
            f"an earlier version began this study, so {count} of its {len(matched)} runs keep {setting}; write "
            "that setting, or name another folder for the current default"
        )
        for setting, count in counts.items()
    ]


def earlier_plan_warnings(
    planned: Sequence[PlannedRun], earlier_plan: Sequence[PlannedRun], resets_parameters: bool
) -> list[WarningNote]:
    """Warn if a study keeps the `earlier_plan`, whose runs have other parameters or defaults than the `planned`."""
    kept: Table = {}
    count = 0
    by_point = {as_hashable(run.point): run for run in planned}
    for earlier in earlier_plan:
        run = by_point.get(as_hashable(earlier.point), earlier)
        if run.id != earlier.id:
            count += 1
            settings = (result_affecting_settings(each.experiment.model_dump(mode="json")) for each in (run, earlier))
            kept |= changed_settings(*settings)
    if not count:
        return []
    values = join_words(f"{key} = {format_value(value)}" for key, value in kept.items() if value is not None)
    instead = (
        "what the experiment gives the swept components; write these as tables with their parameters"
        if resets_parameters
        else "the defaults that follow from the swept settings; write these values"
    )
    return [
        Topic.LEGACY.warning(
            f"an earlier version began this study, so {count} of its {len(earlier_plan)} runs keep "
            f"{values or 'defaults'} instead of {instead}, or name another folder"
        )
    ]


def _replaced_defaults(planned: PlannedRun, matched: PlannedRun) -> Table:
    """Return {dotted key: value} of the earlier defaults that `StoredRuns.match` has given a run."""
    if matched.id == planned.id:
        return {}
    changed = changed_settings(_versioned_settings(planned.experiment), _versioned_settings(matched.experiment))
    as_planned = planned.experiment.model_dump()  # an "auto" in both differs only by what follows from other settings
    kept = {key: value for key, value in changed.items() if not value == get(as_planned, key) == "auto"}
    partition = matched.experiment.data.partition.name
    if partition == planned.experiment.data.partition.name:
        return kept
    others = {key: value for key, value in kept.items() if not key.startswith("data.partition.")}
    return others | {"data.partition": partition}


def _versioned_settings(experiment: Experiment) -> dict[str, object]:
    """Return {dotted key: value} of the settings that some version has added, or has given a new default."""
    tables = apply_history.with_equivalent_defaults(experiment.model_dump())  # ignores new defaults that mean the same
    return {setting.path: setting.value for setting in apply_history.declared_settings(tables)}
