"""Reads the structure of a forward pass from its autograd graph."""

from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks


def without_activations() -> AbstractContextManager[None]:
    """Return a context whose graphs save no tensors: they take no memory to speak of, and allow no backward pass."""
    return saved_tensors_hooks(lambda tensor: None, lambda nothing: torch.empty(0))


def graph_nodes(tensor: Tensor) -> set[Any]:
    """Return the nodes of a tensor's autograd graph."""
    return nodes_up_to(tensor.grad_fn)


def nodes_up_to(last: Any) -> set[Any]:
    """Return a node and all that it depends on; none for None."""
    nodes, level = set[Any](), {last}
    while level := level - nodes - {None}:
        nodes |= level
        level = {before for node in level if node is not None for before, _ in node.next_functions}
    return nodes


def graph_leaves(tensor: Tensor) -> dict[int, Tensor]:
    """Return the tensors in which the gradient of a tensor would accumulate, by id."""
    return {id(node.variable): node.variable for node in graph_nodes(tensor) if hasattr(node, "variable")}
