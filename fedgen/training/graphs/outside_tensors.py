"""Finds the tensors that a capture uses without having made them. A graph holds only their addresses."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class OutsideTensors(TorchDispatchMode):
    """A torch mode that watches the operations of a capture.

    Attributes:
        storages: The memory that they use and have not allocated, by address. It must live as long as the graph, even
            if a cache that has held it forgets it.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.storages: dict[int, torch.UntypedStorage] = {}
        self._allocated: set[int] = set()
        self._written: set[int] = set()

    def has_written_besides(self, tensors: Iterable[Tensor]) -> bool:
        """Return whether an operation has changed outside memory other than that of these tensors."""
        return bool(self._written - self._allocated - _find_storages(list(tensors)).keys())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        used = _find_storages((args, kwargs))
        self.storages |= {address: each for address, each in used.items() if address not in self._allocated}
        if torch.Tag.inplace_view not in func.tags:  # which changes only the shape
            for place, argument in enumerate(func._schema.arguments):
                if argument.alias_info is not None and argument.alias_info.is_write:
                    self._written.update(
                        _find_storages(args[place] if place < len(args) else kwargs.get(argument.name))
                    )
        result = func(*args, **kwargs)
        self._allocated.update(_find_storages(result).keys() - used.keys())
        return result


def _find_storages(values: object) -> dict[int, torch.UntypedStorage]:
    """Return the GPU memory of the tensors among some values, by address."""
    tensors = (each for each in tree_leaves(values) if isinstance(each, Tensor) and each.is_cuda)
    has_memory = (each for each in tensors if each.layout == torch.strided and torch._C._has_storage(each))
    storages = (each.untyped_storage() for each in has_memory if not each._is_zerotensor())
    return {storage.data_ptr(): storage for storage in storages if storage.nbytes()}
