"""Finds out without an autograd graph how `training.compute_loss` treats its outputs and targets."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedgen.contracts.targets import IGNORED


class WatchedCalls(TorchFunctionMode):
    """A context that notes the calls of torch's sigmoid and cross-entropy, and keeps none of their activations."""

    def __init__(self) -> None:
        super().__init__()
        self.is_unused = True
        self._ignored: list[tuple[Tensor, int]] = []
        self._sigmoids: list[tuple[int, Tensor]] = []

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.is_unused = False
        result = func(*args, **(kwargs or {}))
        if func in (functional.cross_entropy, functional.nll_loss):
            self._ignored.append((args[1], kwargs.get("ignore_index", IGNORED)))
        elif "sigmoid" in getattr(func, "__name__", ""):
            self._sigmoids.append((result.numel(), result.sum(dtype=torch.float64)))
        return result

    def ignore_indices(self, targets: Tensor) -> set[int]:
        """Return the values of `ignore_index` with which a cross-entropy got these targets."""
        return {index for seen, index in self._ignored if torch.equal(seen.flatten(), targets.flatten().to(seen))}

    def is_sigmoid(self, outputs: Tensor) -> bool:
        """Return whether a sigmoid has produced these values, in any shape."""
        total = outputs.sum(dtype=torch.float64)
        return any(count == outputs.numel() and total.isclose(seen.to(total)) for count, seen in self._sigmoids)
