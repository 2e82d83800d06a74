"""Runs custom code that was written for a GPU, such as `x.cuda()`, on the CPU, which is called the *host*."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from fedgen.errors import SettingError
from fedgen.machine.device import HOST, gpus


class _CudaAsHost(TorchFunctionMode):
    """Runs on the host every operation that names a CUDA device, or that gets a CUDA tensor."""

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        destination: Any = args[1] if len(args) > 1 else None  # of `x.to` and `x.type`, for which args[0] is x
        if func is Tensor.cuda:
            return args[0].cpu()
        if func is Tensor.type and getattr(destination, "is_cuda", False):  # x.type(torch.cuda.FloatTensor)
            return args[0].to(HOST, destination.dtype)
        if func is Tensor.to and type(destination) is int:  # x.to(0), with the number of a GPU
            args = args[0], HOST, *args[2:]
        if kwargs and type(kwargs.get("device")) is int:  # torch.ones(3, device=0)
            kwargs = kwargs | {"device": HOST}
        # torch.device("cuda") and attributes such as x.grad compute nothing, and keep their arguments.
        if getattr(func, "__name__", "") not in ("device", "__get__", "__set__"):
            args, kwargs = tree_map(_without_cuda, (args, kwargs))
        return func(*args, **(kwargs or {}))


def _without_cuda(argument: object) -> object:
    if isinstance(argument, Tensor):
        return argument.cpu() if argument.is_cuda else argument
    names_cuda = isinstance(argument, str | torch.device) and str(argument).partition(":")[0] == "cuda"
    return HOST if names_cuda else argument


def cuda_as_host(is_needed: bool = True) -> AbstractContextManager[object]:
    """Return a context in which code that was written for a GPU, such as `x.cuda()`, computes on the host.

    >>> with cuda_as_host():
    ...     torch.ones(1, device="cuda:1") + torch.nn.Linear(1, 1).cuda().bias.detach().to("cuda") * 0
    tensor([1.])
    """
    return _CudaAsHost() if is_needed else nullcontext()


def make_anywhere[Made](make: Callable[[], Made]) -> Made:
    """Call a function that creates a module, and again with `cuda_as_host` if it fails in a process without a GPU."""
    rng_state = torch.get_rng_state()
    try:
        return make()
    except (RuntimeError, AssertionError, SettingError) as error:
        # Torch raises the first if it was built with CUDA, and otherwise the second. The registry wraps both.
        is_about_cuda = "CUDA" in str(error) or "NVIDIA" in str(error)
        if not is_about_cuda or gpus():
            raise
    torch.set_rng_state(rng_state)
    with cuda_as_host():
        return make()
