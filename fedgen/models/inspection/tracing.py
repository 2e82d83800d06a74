"""Traces which tensors of a forward pass follow from which parameters, with or without autograd."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from fedgen.models.inspection.autograd_graph import without_activations


class Tracer:
    """Reads the flow of data from autograd's graph."""

    def node_of(self, tensor: Tensor) -> Any:
        """Return the node of the operation that computed a tensor from followed ones, or None."""
        return tensor.grad_fn

    def is_followed(self, value: object) -> bool:
        return isinstance(value, Tensor) and value.requires_grad

    def follow(self, tensor: Tensor) -> Tensor:
        """Make a tensor a leaf of the graph, and return it."""
        return tensor.requires_grad_()


@contextmanager
def tracing(module: nn.Module, with_autograd: bool) -> Iterator[Tracer]:
    """Follow the trained parameters of a module. Without autograd, none of them requires a gradient meanwhile."""
    if with_autograd:
        with torch.enable_grad(), without_activations():
            yield Tracer()
        return
    tracer = _OperationTracer()
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    has_fast_path = torch.backends.mha.get_fastpath_enabled()
    try:
        torch.backends.mha.set_fastpath_enabled(False)  # a fused attention would hide the order of its layers
        for parameter in trained:
            tracer.follow(parameter.requires_grad_(False))
        with torch.enable_grad(), tracer:  # so that the module's own `no_grad` can be seen
            yield tracer
    finally:
        torch.backends.mha.set_fastpath_enabled(has_fast_path)
        for parameter in trained:
            parameter.requires_grad_()


class _Node:
    """An operation, or a leaf with its `variable`, with the attributes of autograd's nodes."""

    variable: Tensor
    _times = count()

    def __init__(self, inputs: Iterable[_Node | None] = ()) -> None:
        self.next_functions = [(node, 0) for node in inputs if node is not None]
        self.time = next(self._times)


class _OperationTracer(Tracer, TorchDispatchMode):
    """Links the operations that autograd would record, and keeps none of their tensors."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._nodes: Any = WeakIdKeyDictionary()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # importing it takes seconds

    def node_of(self, tensor: Tensor) -> Any:
        of_view = self._nodes.get(tensor)
        of_base = None if tensor._base is None else self._nodes.get(tensor._base)
        if of_base is not None and of_base.next_functions and of_view is not None and of_view.time < of_base.time:
            self._nodes[tensor] = _Node([of_base])  # the base of this view has been written to
        return self._nodes.get(tensor)

    def is_followed(self, value: object) -> bool:
        return isinstance(value, Tensor) and value in self._nodes

    def follow(self, tensor: Tensor) -> Tensor:
        self._nodes[tensor] = _Node()
        self._nodes[tensor].variable = tensor
        return tensor

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        if not passes_gradients(name):
            return result
        inputs = [self.node_of(each) for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
        if not any(inputs):
            return result
        node = _Node(inputs)
        is_in_place = func._schema.is_mutable and name.endswith("_")
        for output in tree_leaves(args[0] if is_in_place else result):
            if isinstance(output, Tensor) and (output.is_floating_point() or output.is_complex()):
                self._nodes[output] = node
                if is_in_place and output._base is not None:
                    self._nodes[output._base] = _Node([self._nodes.get(output._base), *inputs])
        return result


def passes_gradients(operation: str) -> bool:
    if operation == "detach" or operation.startswith("new_") or operation.endswith("_like"):
        return False
    # The forward pass of an `autograd.Function` turns both modes off, whereas `no_grad` leaves the forward mode on.
    is_in_function = not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())
    return torch.is_grad_enabled() or is_in_function
