"""Tensors on a GPU that carry a copy on the host, so that the lengths of texts can be read without waiting."""

from typing import Any

import torch
from torch import Tensor

from fedgen.machine.device import HOST, to_without_waiting


def with_host_copy(tensor: Tensor, copy: Tensor) -> Tensor:
    """Attach its values on the host to a tensor that will not be changed, and return it."""
    if tensor.device != HOST == copy.device:
        vars(tensor)["host_copy"] = copy
    return tensor


def readable(tensor: Tensor) -> Tensor:
    """Return a tensor's copy on the host, or the tensor itself if it has none."""
    if torch.compiler.is_compiling():
        return tensor
    copy: Tensor = getattr(tensor, "host_copy", tensor)
    return copy


def select(tensor: Tensor, index: Any) -> Tensor:
    """Index a tensor and its copy alike. An index tensor is on the host."""
    part = tensor[to_without_waiting(index, tensor.device) if isinstance(index, Tensor) else index]
    return part if readable(tensor) is tensor else with_host_copy(part, readable(tensor)[index])
