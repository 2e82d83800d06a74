"""Finds out whether custom code overwrites the weights of a module without reading them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

NO_READS = ("__get__", "__set__", "detach", "dim", "numel", "size", "is_floating_point", "zeros_like")
"""Functions of a tensor that do not use its values. Views, such as `.data`, are recognised again by their storage."""

WRITES = ("copy_", "fill_", "zero_")


class OverwriteWatcher(TorchFunctionMode):
    """Watches the calls of torch while it is active. In case of doubt, a call counts as a read."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self._module = module
        self._intact = {_storage(each): each.detach() for each in module.parameters() if each.requires_grad}
        self._was_read = False

    @property
    def has_overwritten_all(self) -> bool:
        """Whether every trained parameter has other values or another storage, and none was read before."""
        return not self._was_read and not any(_storage(each) in self._intact for each in self._module.parameters())

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        name = getattr(func, "__name__", "")
        if not self._was_read and name not in NO_READS:
            inputs = args[1:] if name in WRITES else args  # the first argument of a write is its target
            read = tree_leaves([inputs, kwargs])
            self._was_read = any(isinstance(each, Tensor) and _storage(each) in self._intact for each in read)
            if name in WRITES and args:  # a part of a parameter would have been indexed, which is a read
                self._intact.pop(_storage(args[0]), None)
        return func(*args, **(kwargs or {}))


def _storage(tensor: Tensor) -> int:
    try:
        return tensor.untyped_storage().data_ptr()
    except RuntimeError:  # sparse tensors and those inside vmap have none
        return -1
