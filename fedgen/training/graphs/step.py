"""What a caller says about a pass that may become a CUDA graph."""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

FURTHER_TERM = "the method adds a term to its loss"
"""The `obstacle` of a step with such a term, which holds tensors that differ from round to round."""

type Results = tuple[Any, ...]
"""Tensors, and values that are the same in every pass of some shapes."""

type Work[Result] = Callable[[Sequence[Tensor]], Result]
"""A pass, as a function of its input tensors."""


@dataclass(frozen=True)
class GraphStep:
    """The code of a kind of pass, such as the forward and backward pass of one objective.

    Attributes:
        name: Tells it from the other steps of the module.
        module: The module that it runs. Its tensors must keep their addresses.
        code: What it calls besides the module, such as the loss.
        written: The lasting tensors that it may change, such as the weights, buffers and flat gradient.
        before_python: Called before its code is run, rather than a graph.
        obstacle: Why it cannot be a graph, if its caller knows a reason.
    """

    name: Hashable
    module: nn.Module
    code: tuple[object, ...] = ()
    written: Sequence[Tensor] = ()
    before_python: Callable[[], None] = lambda: None
    obstacle: str = ""
