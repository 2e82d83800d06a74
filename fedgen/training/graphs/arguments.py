"""Separates the tensors in the arguments of a pass, which a graph takes as inputs, from the containers around them."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from fedgen.custom.device_transfer import map_leaves
from fedgen.machine.device import HOST


class Arguments:
    """Arguments in any containers, such as a user's batch.

    Attributes:
        tensors: The distinct tensors on the GPU.
        form: The containers, and the shapes of these tensors.
        obstacle: Describes a value that is no such tensor, and that a graph would freeze; else "".
    """

    def __init__(self, values: tuple[Any, ...]) -> None:
        self._values = values
        self._numbers: dict[int, int] = {}
        self._leaves: list[object] = []
        self.tensors: list[Tensor] = []
        self.obstacle = ""
        map_leaves(values, self._collect)
        self.form = (*self._leaves, *((each.dtype, each.shape, each.stride()) for each in self.tensors))

    def _collect(self, path: Hashable, leaf: object) -> object:
        if isinstance(leaf, Tensor) and _can_be_input(leaf):
            if id(leaf) not in self._numbers:
                self._numbers[id(leaf)] = len(self.tensors)
                self.tensors.append(leaf)
        elif leaf is not None and not (isinstance(leaf, list | tuple | dict) and not leaf):
            self.obstacle = f"its batch has values on the host ({type(leaf).__name__})"
        self._leaves.append((path, self._numbers.get(id(leaf), type(leaf))))
        return leaf

    def call[Result](self, compute: Callable[..., Result], tensors: Sequence[Tensor]) -> Result:
        """Call `compute` with copies of these tensors in place of its own.

        It may change the copies. They are also aligned alike with and without a graph, on which the bits can depend.
        """
        if self.obstacle:  # there is no graph, and other objects may refer to the tensors
            return compute(*self._values)
        copies = {key: tensors[number].clone() for key, number in self._numbers.items()}
        return compute(*map_leaves(self._values, lambda path, leaf: copies.get(id(leaf), leaf)))


def _can_be_input(tensor: Tensor) -> bool:
    return tensor.device != HOST and tensor.layout == torch.strided and not (tensor.is_nested or tensor.requires_grad)
