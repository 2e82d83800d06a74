"""A backdoor from a user's function, which adds a trigger to a batch (x, y) and returns the attacker's labels."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, ClassVar

import torch
from torch import Tensor

from fedgen.attacks.base import BaseAttack, drawn_samples
from fedgen.basics.annotations import signature_of
from fedgen.contracts import Block, RunInfo
from fedgen.contracts.samples import MARK_POISONED, Change
from fedgen.contracts.targets import TargetKind
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError, SettingError
from fedgen.machine.device import on_host
from fedgen.machine.random_generator import own_global_generators, seed_global_generators

INPUT_NAMES = ("x", "xs", "input", "inputs", "img", "imgs", "image", "images", "data", "features")
LABEL_NAMES = ("y", "ys", "label", "labels", "target", "targets")
"""The names of the first two parameters by which a backdoor differs from an attack on updates."""

DEFAULT_SHARE = 0.5


class FunctionBackdoor(BaseAttack):
    """Byzantine clients train with `function` applied to a fixed `share` of their samples.

    The function gets copies on the CPU, in the data's units, and its random numbers are seeded. The success rate is the
    accuracy on those test samples whose label it changes.
    """

    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes",)
    positional_arguments: ClassVar[int] = 2

    def __init__(
        self, function: Callable[..., Any], settings: Mapping[str, object], share: object, run_info: RunInfo
    ) -> None:
        if isinstance(share, bool) or not isinstance(share, int | float) or not 0 < share <= 1:
            raise SettingError(f"byzantine.attack.share = {share!r}: give a fraction above 0 and at most 1")
        self.function = function
        self.settings = settings
        self.share = share
        self.run_info = run_info
        self.name = f"byzantine.attack {getattr(function, '__name__', type(function).__name__)!r}"

    def poison(self, block: Block, byzantine: Tensor) -> Block:
        is_poisoned = drawn_samples(block, byzantine, self.share, "backdoor")
        if not is_poisoned.any():
            return block
        if block.samples.are_numbers:
            return replace(block, samples=block.samples.changed(is_poisoned, MARK_POISONED))
        # One call per client, so that the result does not depend on the other clients of the block.
        batches = [
            self._apply(
                *block.samples.take(index[mask]), block.streams.seed_for("attack.backdoor", client, block.round)
            )
            for client, index, mask in zip(block.clients.tolist(), block.samples.index, is_poisoned, strict=True)
            if mask.any()
        ]
        poisoned_x = torch.cat([x for x, _ in batches])
        poisoned_y = torch.cat([y for _, y in batches])
        sorted_positions, order = block.samples.index[is_poisoned].sort(stable=True)
        change = Change(
            x=lambda _, positions: poisoned_x[order[torch.searchsorted(sorted_positions, positions)]],
            y=lambda _, positions: poisoned_y[order[torch.searchsorted(sorted_positions, positions)]],
        )
        return replace(block, samples=block.samples.changed(is_poisoned, change))

    def triggered(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
        """Return the samples whose label the function changes, as it returns them."""
        new_x, new_y = self._apply(x, y, self.run_info.streams.seed_for("attack.backdoor.test"))
        is_relabelled = new_y != y
        return new_x[is_relabelled], new_y[is_relabelled]

    def changes_inputs(self, x: Tensor, y: Tensor) -> bool:
        new_x, _ = self._apply(x, y, self.run_info.streams.seed_for("attack.backdoor.test"))
        return not torch.equal(new_x, x)

    def _apply(self, x: Tensor, y: Tensor, seed: int) -> tuple[Tensor, Tensor]:
        """Call the function on x[s, ...] and y[s], which may be standardised, and return tensors of the same form."""
        scaling = self.run_info.scaling
        host_x = on_host(x)
        raw_x = host_x
        if scaling is not None:
            raw_x = scaling.restored_exactly(host_x) if x.dim() == 2 else scaling.restored(host_x)
        try:
            with own_global_generators():
                seed_global_generators(seed)
                result = self._call(raw_x.clone(), on_host(y).clone())
        except Exception as error:
            hint = f"; it gets the encoder's embeddings, of shape {list(x.shape[1:])}" if self.run_info.embedded else ""
            raise FedgenError(f"{self.name} failed ({format_exception(error)}){hint}") from error
        new_x, new_y = self._check_result(result, x, y)
        if scaling is not None:  # values outside the trigger must not be rounded
            new_x = torch.where(new_x == raw_x, host_x, scaling.scaled(new_x))
        return new_x.to(x), new_y.to(y)

    def _call(self, x: Tensor, y: Tensor) -> Any:
        return self.function(x, y, **self.settings)

    def _check_result(self, result: Any, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Convert the function's result to tensors on the CPU. One label stands for all. Raises FedgenError."""
        expected = f"{self.name} must return (x, y) with the shapes {list(x.shape)} and {list(y.shape)} that it got"
        if not isinstance(result, tuple | list) or len(result) != 2:
            raise FedgenError(f"{expected}; it returned a {type(result).__name__}")
        try:
            new_x, new_y = (on_host(torch.as_tensor(value).detach()) for value in result)
        except (TypeError, ValueError, RuntimeError) as error:
            raise FedgenError(f"{expected}; its result has no tensors ({error})") from error
        if new_x.shape != x.shape or new_y.shape not in ((), y.shape):
            raise FedgenError(f"{expected}; it returned {list(new_x.shape)} and {list(new_y.shape)}")
        if (on_host(x).isfinite() & ~new_x.isfinite()).any():
            raise FedgenError(f"{self.name} returned inputs that are not finite")
        if self.run_info.targets.kind != "classes":
            return new_x, new_y
        classes = self.run_info.targets.classes
        is_class = (new_y >= 0) & (new_y < classes) & (new_y == new_y.long())
        is_valid = is_class | (new_y == on_host(y))  # the data may mark samples without a label
        if not is_valid.all():
            label = new_y.expand(y.shape)[~is_valid][0].item()
            raise FedgenError(f"{self.name} returned the label {label}; the classes are 0 to {classes - 1}")
        return new_x, new_y.expand(y.shape)


def is_backdoor_function(member: Any) -> bool:
    """Return whether an object is a function of inputs and labels.

    >>> is_backdoor_function(lambda x, y, target=0: (x, y)), is_backdoor_function(lambda honest, target: honest[0])
    (True, False)
    >>> is_backdoor_function(lambda data, target: (data, 0)), is_backdoor_function(lambda x, target: x[target])
    (True, False)
    """
    if inspect.isclass(member) or not callable(member):
        return False
    try:
        parameters = [*signature_of(member).parameters.values()]
    except ValueError:  # a built-in function
        return False
    if len(parameters) < 2 or parameters[1].default is not inspect.Parameter.empty:
        return False
    inputs_name = parameters[0].name.lower()
    labels_name = parameters[1].name.lower()
    if (inputs_name, labels_name) == ("x", "target"):  # also usual for an attack on updates with a setting
        return False
    return inputs_name in INPUT_NAMES and labels_name in LABEL_NAMES


def build_backdoor_class(
    function: Callable[..., Any], base: type[FunctionBackdoor] = FunctionBackdoor
) -> type[FunctionBackdoor]:
    """Return a component whose parameters are `share`, `raw` and the function's further ones.

    A function that has a parameter `share` itself gets all samples.
    """
    keyword_only = inspect.Parameter.KEYWORD_ONLY
    further_parameters = [*signature_of(function).parameters.values()][base.positional_arguments :]
    parameters = {
        parameter.name: parameter.replace(kind=keyword_only)
        for parameter in further_parameters
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }
    has_own_share = "share" in parameters
    parameters.setdefault("share", inspect.Parameter("share", keyword_only, default=DEFAULT_SHARE))
    has_own_raw = "raw" in parameters
    parameters.setdefault("raw", inspect.Parameter("raw", keyword_only, default=False, annotation=bool))
    parameters["run_info"] = inspect.Parameter("run_info", keyword_only)

    def initialise(self: FunctionBackdoor, run_info: RunInfo, **settings: object) -> None:
        share = 1.0 if has_own_share else settings.pop("share", DEFAULT_SHARE)
        self.raw = (
            settings.get("raw", parameters["raw"].default) if has_own_raw else settings.pop("raw", False)
        ) is True
        base.__init__(self, function, settings, share, run_info)

    members = {"__init__": initialise, "__signature__": inspect.Signature([*parameters.values()])}
    return type(getattr(function, "__name__", type(function).__name__), (base,), members)
