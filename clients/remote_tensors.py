"""Tensors whose values stay with the workers.

The coordinator holds a `Remote` tensor, which has a shape and a dtype but no values. In an item of a task it travels as
handles, and the worker gets an ordinary tensor. Any computation on it in the coordinator fetches the values, so that
code which knows nothing of workers, such as a custom method, stays correct.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar, Self

import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef, with_leaves
from fedgen.federation.components import Components
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical

Fetch = Callable[[RemoteRef[Any]], Any]
"""Copies a remote value into this process; see `Pool.fetch`."""

Form = tuple[tuple[int, ...], torch.dtype]
"""The shape and the dtype of a tensor."""

METADATA = frozenset(
    {"shape", "dtype", "device", "ndim", "nbytes", "itemsize", "dim", "size", "numel", "element_size"}
    | {"new_empty", "new_zeros", "new_ones", "new_full", "is_floating_point", "__hash__"}
)
"""Attributes and methods of a tensor that need none of its values."""


@dataclass(frozen=True)
class TensorRecipe:
    """A tensor that a worker makes before it runs a task: function(components, *arguments)."""

    function: Callable[..., Tensor]
    arguments: tuple[Any, ...]


def portable[Record](record: Record) -> Record:
    """Replace each remote tensor of a record by a `TensorRecipe`, to send it to a worker."""
    return with_leaves(record, Remote, lambda tensor: tensor.defer())


def resolve_remote[Record](record: Record, components: Components) -> Record:
    """Undo `portable` on a worker."""
    return with_leaves(
        record, TensorRecipe, lambda each: each.function(components, *resolve_remote(each.arguments, components))
    )


def fetch_remote[Record](record: Record) -> Record:
    """Fetch the remote tensors of a record into this process."""
    return with_leaves(record, Remote, lambda tensor: tensor.fetch())


def move_tensor(tensor: Tensor, device: torch.device) -> Tensor:
    """Move a tensor to a device, unless it is remote."""
    return tensor if isinstance(tensor, Remote) else canonical(tensor.to(device))


@lru_cache(maxsize=256)
def _unallocated(form: Form) -> Tensor:
    shape, dtype = form
    return torch.empty((), dtype=dtype).expand(shape)


class Remote(Tensor):
    """A read-only tensor of the host whose values are elsewhere. With `fetches_rows`, a few rows cost less than all."""

    fetches_rows: ClassVar[bool] = False
    form: Form

    @classmethod
    def blank(cls, form: Form) -> Self:
        """Create an instance of this shape and dtype, which takes no memory."""
        tensor = _unallocated(form).as_subclass(cls)
        tensor.form = form
        return tensor

    def __len__(self) -> int:
        return self.form[0][0]

    def fetch(self) -> Tensor:
        """Fetch the values to this process's host, or raise `WorkLost` if they were lost with a node."""
        raise NotImplementedError

    def defer(self) -> TensorRecipe:
        """Return the recipe by which a worker gets the values."""
        raise NotImplementedError

    def fetch_rows(self, index: Any) -> Tensor:
        """Fetch self[index] into this process."""
        return self.fetch()[index]

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name = function.__self__.__name__ if function.__name__ == "__get__" else function.__name__
        if name in METADATA:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs or {})
        if args and isinstance(args[0], Remote):
            if name == "__setitem__" or (name.endswith("_") and not name.startswith("_")):
                raise RuntimeError(f"{name} changes a tensor of the state in place; clone it first")
            if name == "__getitem__":
                return args[0].fetch_rows(fetch_remote(args[1]))
            if name == "index_select" and len(args) == 3 and args[1] == 0:
                return args[0].fetch_rows(fetch_remote(args[2]))
        return function(*fetch_remote(args), **fetch_remote(kwargs or {}))


class NodeTensor(Remote):
    """One of the named tensors that a task has left on its node."""

    ref: RemoteRef[Tensors]
    key: str
    _fetch: Fetch

    @classmethod
    def of(cls, ref: RemoteRef[Tensors], key: str, form: Form, fetch: Fetch) -> NodeTensor:
        tensor = cls.blank(form)
        tensor.ref, tensor.key, tensor._fetch = ref, key, fetch
        return tensor

    def fetch(self) -> Tensor:
        return on_host(self._fetch(self.ref)[self.key])

    def defer(self) -> TensorRecipe:
        return TensorRecipe(_node_tensor, (self.ref, self.key))


def _node_tensor(components: Components, ref: RemoteRef[Tensors], key: str) -> Tensor:
    return ref.value[key]


class InitialTensor(Remote):
    """A tensor [1, ...] of one replica's initial state, computed by the process that needs it."""

    replica: int
    key: str
    _components: Components

    @classmethod
    def of(cls, components: Components, replica: int, key: str, like: Tensor) -> InitialTensor:
        tensor = cls.blank(((1, *like.shape), like.dtype))
        tensor.replica, tensor.key, tensor._components = replica, key, components
        return tensor

    def fetch(self) -> Tensor:
        return on_host(_initial_tensor(self._components, self.replica, self.key))

    def defer(self) -> TensorRecipe:
        return TensorRecipe(_initial_tensor, (self.replica, self.key))


def _initial_tensor(components: Components, replica: int, key: str) -> Tensor:
    return components.method.initial_state(replica)[key][None]


@dataclass(frozen=True)
class Page:
    """Named tensors that a task leaves on its node as one object, with their forms for the coordinator."""

    ref: RemoteRef[Tensors]
    forms: dict[str, Form]

    @classmethod
    def of(cls, tensors: Tensors) -> Page:
        return cls(RemoteRef(tensors), {name: (tuple(value.shape), value.dtype) for name, value in tensors.items()})

    def tensors(self, fetch: Fetch) -> Tensors:
        """Return its tensors as remote tensors."""
        return {name: NodeTensor.of(self.ref, name, form, fetch) for name, form in self.forms.items()}
