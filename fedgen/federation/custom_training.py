"""Loads a user's functions for training, such as `training.fit`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor

from fedgen import registry
from fedgen.basics.used_settings import OF_AGGREGATE
from fedgen.contracts import Method, RunInfo
from fedgen.custom.arguments import Convention, bind
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment
from fedgen.settings.idle import SettingValues
from fedgen.training.fit import Fit
from fedgen.training.learner import Learner

SECURE = "secure aggregation reveals only the sum of the updates; leave privacy.sums out"


def function_of(key: str, setting: str | Choice | None, *arguments: str) -> Callable[..., Any] | None:
    """Import the function that a setting names, if any, and bind its parameters.

    Raises SettingError unless it takes these positional arguments and those parameters.
    """
    if setting is None:
        return None
    chosen = Choice.model_validate(setting)
    function: Callable[..., Any] = registry.import_object(key, chosen.name)
    binding = bind(Convention(key, arguments), chosen.name, function, chosen.params)
    return partial(function, **binding.settings)


def fit_of(experiment: Experiment) -> Fit | None:
    function = function_of("training.fit", experiment.training.fit, "model", "loader", "context")
    if function is None:
        return None
    why_cannot_send = _guarantee_against_extras(experiment)
    if not why_cannot_send and not experiment.training.server:
        why_cannot_send = "nothing reads it; name a function as training.server"
    return Fit(function, experiment.data.augment_dataset, why_cannot_send)


def personalise_of(experiment: Experiment) -> Fit | None:
    key = "training.personalise"
    function = function_of(key, experiment.training.personalise, "model", "loader", "context")
    if function is None:
        return None
    return Fit(function, experiment.data.augment_dataset, "only training.fit can send", key)


def with_functions(
    experiment: Experiment, inner: Method, run_info: RunInfo, learner: Learner, counts: Tensor
) -> Method:
    """Wrap a method for local parameters, `training.fit` and `training.server`. counts[N] are the clients' samples."""
    training = experiment.training
    load_server_function = partial(function_of, "training.server", training.server, "model", "replies", "context")
    policy = learner.model.policy
    can_keep_parameters = policy.local and not policy.why_sent and training.effective_method.name == "sgd"
    if can_keep_parameters and (names := frozenset(policy.local_parameters(learner.model.skeleton))):
        inner = registry.plugin("with_local_parameters")(inner=inner, run_info=run_info, learner=learner, names=names)
    method: Method = inner
    if load_server_function() is not None:
        settings = SettingValues(experiment, path="", values={}, defaults={})
        step = registry.plugin("server_step")(
            load=load_server_function,
            streams=run_info.streams,
            counts=counts,
            sends_weights=training.send_weights,
            hidden=_guarantee_against_replies(experiment),
            watches=any(settings.is_set(key) for key in OF_AGGREGATE),
        )
        method = registry.plugin("with_server_function")(inner=inner, run_info=run_info, learner=learner, step=step)
    elif training.fit:
        method = registry.plugin("with_personal_models")(inner=inner, run_info=run_info, learner=learner)
    return method


def _guarantee_against_extras(experiment: Experiment) -> str:
    """Return why clients may send nothing besides their updates, or ""."""
    privacy = experiment.privacy
    if privacy.epsilon is not None or privacy.release.name != "none":
        return "the noise of differential privacy covers only the weights; send nothing else, or remove [privacy]"
    return SECURE if privacy.sums == "secure" else ""


def _guarantee_against_replies(experiment: Experiment) -> str:
    """Return why the server may see only the aggregate, or ""."""
    privacy = experiment.privacy
    if privacy.epsilon is not None or registry.declared_class("release", privacy.release.name).linear:
        return "differential privacy does not cover them; use only `model`, or remove [privacy]"
    return SECURE if privacy.sums == "secure" else ""
