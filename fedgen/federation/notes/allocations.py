"""Counts the memory that torch allocates in a trial, and builds the batch for that trial."""

import weakref
from typing import Any

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from fedgen.lazy_samples import map_chunks


class AllocationCounter(TorchDispatchMode):
    """Counts the bytes of the live storages that operations return, except those of the `known` tensors."""

    def __init__(self, known: list[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.live = self.peak = 0
        self._known = [tensor.untyped_storage() for tensor in known]
        self._storages = set(map(id, self._known))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if isinstance(tensor, Tensor) and id(storage := tensor.untyped_storage()) not in self._storages:
                self._storages.add(id(storage))
                self.live += storage.nbytes()
                weakref.finalize(storage, self._free, id(storage), storage.nbytes())
        self.peak = max(self.peak, self.live)
        return result

    def _free(self, key: int, size: int) -> None:
        self._storages.discard(key)
        self.live -= size


def longest_sample(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Copy the least padded sample, or the first. For a view, `AllocationCounter` would count the whole data set."""
    index = 0
    if not x.is_floating_point() and x.dim() in (2, 3):
        index = int(map_chunks(_padding_lengths, x).argmin())
    return x[index : index + 1].clone(), y[index : index + 1].clone()


def _padding_lengths(x: Tensor) -> Tensor:
    """The padding of a row is the run of equal tokens at its end."""
    rows = x if x.dim() == 2 else x[:, 0]
    return (rows != rows[:, -1:]).flip(1).byte().argmax(1)


def repeat_sample(tensor: Tensor, count: int) -> Tensor:
    return tensor.expand(count, *tensor.shape[1:]).contiguous()
