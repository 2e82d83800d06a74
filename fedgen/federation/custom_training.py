"""Loads a user's training code: `training.fit` or a Flower app."""

from __future__ import annotations

from inspect import signature

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment
from fedgen.training.fit import Fit


def has_custom_loop(experiment: Experiment) -> bool:
    """Return whether the user's code takes the local steps."""
    return experiment.training.fit is not None or experiment.training.method.name == "flower"


def fit_of(experiment: Experiment) -> Fit | None:
    """Import `training.fit`. Raises SettingError if it is not a function of three arguments."""
    if (path := experiment.training.fit) is None:
        return None
    function = registry.imported("training.fit", path)
    try:
        signature(function).bind("model", "loader", "context")
    except TypeError as error:
        raise SettingError(f"training.fit {path!r} must be a function of (model, loader, context): {error}") from None
    return Fit(function, experiment.data.augment_dataset)
