"""Loads a user's functions for training, such as `training.fit`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from inspect import signature
from typing import Any

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment
from fedgen.training.fit import Fit


def function_of(key: str, path: str | None, *arguments: str) -> Callable[..., Any] | None:
    """Import the function that a setting names, if any. Raises SettingError unless it takes these arguments."""
    if path is None:
        return None
    function: Callable[..., Any] = registry.import_object(key, path)
    try:
        with suppress(ValueError):  # built-in functions may lack a signature
            signature(function).bind(*arguments)
    except TypeError as error:
        raise SettingError(f"{key} {path!r} must be a function of ({', '.join(arguments)}): {error}") from None
    return function


def fit_of(experiment: Experiment) -> Fit | None:
    function = function_of("training.fit", experiment.training.fit, "model", "loader", "context")
    return None if function is None else Fit(function, experiment.data.augment_dataset)
