"""Finds out without an autograd graph how `training.compute_loss` treats its outputs and targets."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from fedgen.contracts.targets import IGNORED

_SELECTIONS = {"__get__", "__getitem__", "chunk", "clone", "contiguous", "cpu", "detach", "double", "flatten", "float",
               "gather", "index_select", "movedim", "narrow", "permute", "reshape", "select", "split", "squeeze", "t",
               "to", "transpose", "unbind", "unsqueeze", "view"}  # fmt: skip
"""The functions that only select or rearrange the values of a tensor. "__get__" reads an attribute such as `T`."""


class _LossCall(NamedTuple):
    targets: Tensor
    ignore_index: int


class _Fingerprint(NamedTuple):
    """The number and the sum of a tensor's values. They identify these values in any shape, without keeping them."""

    size: int
    total: Tensor

    @classmethod
    def of(cls, values: Tensor) -> _Fingerprint:
        return cls(values.numel(), values.sum(dtype=torch.float64))

    def matches(self, other: _Fingerprint) -> bool:
        return self.size == other.size and bool(self.total.isclose(other.total.to(self.total)))


def _has_fingerprint(value: object) -> bool:
    """Return whether this is a tensor whose sum can be read later, unlike a nested one or one inside `vmap`."""
    return isinstance(value, Tensor) and not (value.is_nested or torch._C._functorch.is_batchedtensor(value))


class WatchedCalls(TorchFunctionMode):
    """A context that notes calls of torch's sigmoid, softmax and cross-entropy, and keeps none of their activations."""

    def __init__(self) -> None:
        super().__init__()
        self.has_recorded = False
        self._loss_calls: list[_LossCall] = []
        self._probabilities: list[_Fingerprint] = []
        self._live_probabilities = WeakIdKeyDictionary()

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.has_recorded = True
        result = func(*args, **(kwargs or {}))
        if func in (functional.cross_entropy, functional.nll_loss):
            self._loss_calls.append(_LossCall(targets=args[1], ignore_index=kwargs.get("ignore_index", IGNORED)))
        elif self._gives_probabilities(getattr(func, "__name__", ""), args):
            parts = result if isinstance(result, tuple) else (result,)
            for part in parts:
                if _has_fingerprint(part):
                    self._probabilities.append(_Fingerprint.of(part))
                    self._live_probabilities[part] = True
        return result

    def _gives_probabilities(self, function_name: str, args: Any) -> bool:
        if function_name in _SELECTIONS:
            return bool(args) and args[0] in self._live_probabilities
        return "sigmoid" in function_name or function_name == "softmax"

    def ignore_indices(self, targets: Tensor) -> set[int]:
        """Return the values of `ignore_index` with which a cross-entropy got these targets."""
        return {
            call.ignore_index
            for call in self._loss_calls
            if torch.equal(call.targets.flatten(), targets.flatten().to(call.targets))
        }

    def are_probabilities(self, outputs: Tensor) -> bool:
        """Return whether these values are the result of a sigmoid or a softmax, or a selection of it."""
        fingerprint = _Fingerprint.of(outputs)
        return any(fingerprint.matches(recorded) for recorded in self._probabilities)
