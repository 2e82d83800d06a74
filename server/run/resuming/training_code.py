"""Lets commands open the model of a run without importing the user's code that only its training needed.

Within `deferring_training_code`, such components are *deferred*: the settings name them, but nothing imports them.
Whoever must build or hash components replaces the deferred ones by built-in ones first.
"""

from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.contracts.targets import TargetKind
from fedgen.custom import objects
from fedgen.errors import SettingError
from fedgen.files.shared.outages import exists
from fedgen.server.store.file_names import MODEL, PREPARATION
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment, with_values

PLAIN_LOSSES = {"numbers": "mean_squared_error", "labels": "binary_cross_entropy", "tokens": "token_cross_entropy"}

_IS_WITHOUT_SCRIPT = ContextVar("is_without_script", default=False)


def deferring_training_code(folder: Path, client: str | int | None = None) -> AbstractContextManager[object]:
    """Defer the rule and the attack of a run, and its method and wrappers unless they are needed.

    They are needed for a generator, and for a model that is taken from the checkpoint, such as a client's own one.
    """
    kinds = {"rule", "rule_wrapper", "attack"}
    if client is None and _has_saved_predictor(folder):
        kinds |= {"method", "wrapper"}
    return registry.deferring_imports(kinds)


def without_script() -> AbstractContextManager[object]:
    """Read runs as if what their script defined had been Python objects that this process lacks.

    The present script may have the same names for other things, so no code is compared.
    """
    return _IS_WITHOUT_SCRIPT.set(True)


def is_without_script() -> bool:
    return _IS_WITHOUT_SCRIPT.get()


def with_absent_definitions(value: Any, key: str = "") -> Any:
    """Replace each "__main__:name" in stored settings by a reference, except that of an encoder, which is needed."""
    if key == ".data.encoder":
        return value
    if isinstance(value, Mapping):
        return {name: with_absent_definitions(item, f"{key}.{name}") for name, item in value.items()}
    if isinstance(value, list):
        return [with_absent_definitions(item, key) for item in value]
    if isinstance(value, str) and value.startswith("__main__:"):
        return f"object:{value.removeprefix('__main__:')}-{12 * '0'}"
    return value


def _has_saved_predictor(folder: Path) -> bool:
    run = StoredRun(folder)
    with suppress(SettingError):  # which the command reports
        is_predictor = "loss" in run.directions and run.setting("model", "name") != "gan"
        return is_predictor and exists(folder / MODEL) and exists(folder / PREPARATION)
    return False


def deferred_components(experiment: Experiment) -> list[Choice]:
    """Return the custom components that `deferring_training_code` keeps from being imported."""
    aggregation, training = experiment.aggregation, experiment.training
    by_kind = {
        "rule": (aggregation.rule,),
        "rule_wrapper": aggregation.wrappers,
        "attack": (experiment.byzantine.attack,),
        "method": (training.method,),
        "wrapper": training.wrappers,
    }
    return [each for kind, choices in by_kind.items() for each in choices if registry.is_deferred(kind, each.name)]


def with_builtin_rule_and_attack(experiment: Experiment) -> Experiment:
    """Put the mean and no attack in the place of deferred ones, so that the other components can be built."""
    deferred = deferred_components(experiment)
    if any(each in deferred for each in (experiment.aggregation.rule, *experiment.aggregation.wrappers)):
        experiment = with_values(experiment, aggregation={"rule": "mean", "wrappers": (), "f": 0})
    if experiment.byzantine.attack in deferred:
        experiment = with_values(experiment, byzantine={"attack": "none"})
    return experiment


def without_absent_objects(experiment: Experiment, kind: TargetKind) -> Experiment:
    """Replace the absent objects on which no stored model depends, so that the components can be built."""

    def is_absent(setting: object) -> bool:
        return any(objects.lookup(reference) is None for _, reference in objects.references_in(setting))

    tables = experiment.model_dump()
    replacements: dict[str, Table] = {
        "model": {"loss": PLAIN_LOSSES.get(kind, "cross_entropy"), "metrics": ()},
        "training": {"optimizer": "sgd", "schedule": "constant"},
        "aggregation": {"rule": "mean", "wrappers": ()},
        "byzantine": {"attack": "none"},
    }
    changes = {
        name: {key: value for key, value in table.items() if is_absent(tables[name][key])}
        for name, table in replacements.items()
    }
    return with_values(experiment, **changes) if any(changes.values()) else experiment


def with_builtin_training_code(experiment: Experiment) -> Experiment:
    """Also replace a deferred method and its wrappers. The result serves only to find the code that the model needs."""
    deferred, training = deferred_components(experiment), experiment.training
    replaced = {
        "method": Choice(name="sgd") if training.method in deferred else training.method,
        "wrappers": tuple(each for each in training.wrappers if each not in deferred),
    }
    return with_builtin_rule_and_attack(experiment).model_copy(
        update={"training": training.model_copy(update=replaced)}
    )
