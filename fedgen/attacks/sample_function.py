"""A data attack on any task, from a user's function that turns a sample into a poisoned one."""

import inspect
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor

from fedgen.attacks.function_backdoor import FunctionBackdoor
from fedgen.basics.annotations import signature_of
from fedgen.contracts.targets import ORDINARY, TargetKind
from fedgen.custom.wrapped_functions import declared_by
from fedgen.errors import FedgenError

SAMPLE_NAMES = ("sample", "example", "item", "graph", "scan")
"""The names of the first parameter by which such a function differs from an attack on updates."""


class SampleAttack(FunctionBackdoor):
    """Byzantine clients train with `function` applied to a fixed `share` of their samples, one at a time.

    All metrics of the run are also measured on the held-out samples that it changes, unless the function has the
    attribute `is_backdoor = False`. Without `training.compute_loss`, a sample is a pair of tensors (x, y).
    """

    target_types: ClassVar[tuple[TargetKind, ...]] = ORDINARY
    positional_arguments: ClassVar[int] = 1

    @property
    def metric_prefix(self) -> str:
        return "backdoor_" if declared_by(self.function, "is_backdoor", True) else ""

    def sample_transform(self, examples: Iterable[Any]) -> Callable[[Any], Any]:
        return partial(_call_checked, partial(self.function, **self.settings))

    def triggered(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
        """Return the samples whose input or target the function changes, as it returns them."""
        if not self.metric_prefix:
            return None
        new_x, new_y = self._apply(x, y, self.run_info.streams.seed_for("attack.backdoor.test"))
        is_changed = (new_x != x).reshape(len(y), -1).any(1) | (new_y != y).reshape(len(y), -1).any(1)
        return new_x[is_changed], new_y[is_changed]

    def _call(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        given_y = self._in_given_form(y)
        pairs = [*map(self.sample_transform(()), zip(x, given_y, strict=True))]
        new_x = torch.stack([torch.as_tensor(inputs) for inputs, _ in pairs])
        new_y = torch.stack([torch.as_tensor(target) for _, target in pairs])
        return new_x, new_y.reshape(y.shape) if new_y.shape == given_y.shape else new_y

    def _in_given_form(self, y: Tensor) -> Tensor:
        """Restore the shape and the floating-point type that targets such as masks have in the user's data set."""
        form = self.run_info.given_y
        if form is None or form.shape[1:].numel() != y.shape[1:].numel():
            return y
        y = y.reshape(len(y), *form.shape[1:])
        return y.to(form.dtype) if form.is_floating_point() else y


def _call_checked(function: Callable[[Any], Any], sample: Any) -> Any:
    poisoned = function(sample)
    if poisoned is None:
        raise FedgenError("the function returned None; return the sample, also if it is changed in place")
    if type(sample) in (list, tuple) and type(poisoned) in (list, tuple) and len(sample) == len(poisoned):
        return type(sample)(map(_like, sample, poisoned, strict=False))
    if type(sample) is dict and type(poisoned) is dict:
        return {key: _like(sample.get(key), value) for key, value in poisoned.items()}
    return poisoned


def _like(original: object, value: object) -> object:
    """Convert a plain number that replaces a tensor, as in `return x, 7`, so that it can be collated with others."""
    if isinstance(original, Tensor) and isinstance(value, int | float):
        return torch.full_like(original, value)
    return value


def is_sample_function(member: Any) -> bool:
    """Return whether an object is a function of one sample.

    >>> is_sample_function(lambda sample, target=0: sample), is_sample_function(lambda honest: honest[0])
    (True, False)
    """
    if inspect.isclass(member) or not callable(member):
        return False
    try:
        return next(iter(signature_of(member).parameters), "") in SAMPLE_NAMES
    except ValueError:  # a built-in function
        return False
