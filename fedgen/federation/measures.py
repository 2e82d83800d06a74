"""Builds the loss and the metrics of an experiment, with the settings of their tables."""

from functools import partial
from inspect import isclass
from typing import Any, cast

from fedgen import registry
from fedgen.contracts.targets import Targets
from fedgen.custom.arguments import Convention, bind
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.torch_losses import CROSS_ENTROPY_LOSSES, TorchLoss, with_options
from fedgen.settings.choice import Choice
from fedgen.settings.sections import ModelSection

KEYS = {"loss": "model.loss", "metric": "model.metrics"}


def find_measure(kind: str, setting: str | Choice) -> Any:
    """Return a loss or metric like `registry.find`, but a function with its settings bound. Raises SettingError."""
    chosen = Choice.model_validate(setting)
    member: Any = registry.find(kind, chosen.name)
    if not chosen.params:
        return member
    if isclass(member):
        parameters = registry.parameters(cast(Any, member))
        try:
            parameters.model_validate(chosen.params)
        except ValueError as error:
            known = ", ".join(parameters.model_fields) or "none"
            raise SettingError(f"{KEYS[kind]} {chosen.name!r} cannot take {chosen.params}; it has {known}") from error
        return member
    if isinstance(member, TorchLoss):
        try:
            return with_options(member, {key: registry.argument_of(value) for key, value in chosen.params.items()})
        except TypeError as error:
            raise SettingError(f"{KEYS[kind]} {chosen.name!r}: {format_exception(error)}") from error
    settings = bind(Convention(KEYS[kind], ("outputs", "targets")), chosen.name, member, chosen.params).settings
    bound = partial(member, **settings)
    vars(bound).update(vars(declared_traits(member)), weigh_batch=getattr(member, "weigh_batch", None))
    return bound


def build_measure(kind: str, setting: str | Choice, targets: Targets) -> Any:
    """Build a loss or metric for these targets. The settings of a class are the arguments of its constructor."""
    chosen = Choice.model_validate(setting)
    if not chosen.params or isclass(member := find_measure(kind, chosen)):
        return registry.build(kind, chosen.name, chosen.params, targets=targets)
    return member.for_targets(targets) if isinstance(member, TorchLoss) else member


def find_ignored_token(section: ModelSection, loss: object) -> int | None:
    """Return the target token that the measures leave out, if there is one."""
    if section.ignored_target == "auto" and isinstance(loss, TorchLoss) and loss.function in CROSS_ENTROPY_LOSSES:
        return loss.ignore_index
    return section.ignored_target if isinstance(section.ignored_target, int) else None
