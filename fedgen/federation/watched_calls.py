"""Finds out without an autograd graph how `training.compute_loss` treats its outputs and targets."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedgen.contracts.targets import IGNORED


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


class WatchedCalls(TorchFunctionMode):
    """A context that notes the calls of torch's sigmoid and cross-entropy, and keeps none of their activations."""

    def __init__(self) -> None:
        super().__init__()
        self.has_recorded = False
        self._loss_calls: list[_LossCall] = []
        self._sigmoids: list[_Fingerprint] = []

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.has_recorded = True
        result = func(*args, **(kwargs or {}))
        if func in (functional.cross_entropy, functional.nll_loss):
            self._loss_calls.append(_LossCall(targets=args[1], ignore_index=kwargs.get("ignore_index", IGNORED)))
        elif "sigmoid" in getattr(func, "__name__", ""):
            self._sigmoids.append(_Fingerprint.of(result))
        return result

    def ignore_indices(self, targets: Tensor) -> set[int]:
        """Return the values of `ignore_index` with which a cross-entropy got these targets."""
        return {
            call.ignore_index
            for call in self._loss_calls
            if torch.equal(call.targets.flatten(), targets.flatten().to(call.targets))
        }

    def is_sigmoid(self, outputs: Tensor) -> bool:
        """Return whether a sigmoid has produced these values, in any shape."""
        fingerprint = _Fingerprint.of(outputs)
        return any(fingerprint.matches(recorded) for recorded in self._sigmoids)
