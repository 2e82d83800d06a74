"""Lets commands open the model of a run without importing the user's code that only its training needed.

Within `deferring_training_code`, such components are *deferred*: the settings name them, but nothing imports them.
Whoever must build or hash components replaces the deferred ones by built-in ones first.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, suppress
from pathlib import Path

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.files.shared.outages import exists
from fedgen.server.store.file_names import MODEL, PREPARATION
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment, with_values


def deferring_training_code(folder: Path, client: str | int | None = None) -> AbstractContextManager[None]:
    """Defer the rule and the attack of a run, and its method and wrappers unless they are needed.

    They are needed for a generator, and for a model that is taken from the checkpoint, such as a client's own one.
    """
    kinds = {"rule", "rule_wrapper", "attack"}
    if client is None and _has_saved_predictor(folder):
        kinds |= {"method", "wrapper"}
    return registry.deferring_imports(kinds)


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
