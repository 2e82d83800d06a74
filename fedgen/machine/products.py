"""Large float32 matrix products by torch's oneDNN kernels, on the processors where its BLAS takes twice as long.

MKL does not use AVX-512 on AMD processors, and oneDNN does. Which kernel computes a product follows from the vendor,
the instruction set and the shapes, never from timing.
"""

from bisect import bisect_left
from collections.abc import Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import cache
from typing import Any, cast

import torch
from torch import Tensor, nn

from fedgen.machine.linux import processor_vendor

NARROWEST = 64
"""The number of inputs and of outputs from which oneDNN is faster."""

FEWEST_ROWS, LARGE_PRODUCT = 8, 1 << 22
"""The numbers of rows and of multiplications from which oneDNN is faster. Below them, it takes up to twice as long."""

LARGE_WEIGHT = 1 << 17
"""The size from which a weight takes oneDNN for any number of rows, within `with_one_kernel_per_weight`."""

LARGEST_GRADIENT = 1 << 24
"""The size of a weight above which oneDNN is slower at its gradient, and needs a second copy of it."""

TILE_ROWS = (4, 16, 32, 48, 64, 80, 96, 128, 160, 192, 256, 320, 384, 512, 2048)
"""The row counts that oneDNN gets. It keeps 0.4 MB for each shape, and takes a millisecond to prepare a new one."""

PLAIN_KERNEL = "blas"

_IS_OFF: ContextVar[bool] = ContextVar("is_off", default=False)
_IGNORES_ROWS: ContextVar[bool] = ContextVar("ignores_rows", default=False)


@cache
def processor_gains() -> bool:
    """Return whether this is an AMD processor with AVX-512."""
    has_avx512 = torch.backends.cpu.get_cpu_capability() == "AVX512"
    return has_avx512 and processor_vendor() == "AuthenticAMD" and torch.backends.mkldnn.is_available()


def uses_onednn() -> bool:
    return processor_gains() and not _IS_OFF.get() and bool(torch.backends.mkldnn.enabled)


def kernel_name() -> str:
    """Name the kernel of large products, for the caches of results whose last bits depend on it."""
    return "onednn" if uses_onednn() else PLAIN_KERNEL


def with_plain_products() -> AbstractContextManager[object]:
    """Return a context in which all products take torch's default kernel."""
    return _IS_OFF.set(True)


def with_one_kernel_per_weight() -> AbstractContextManager[object]:
    """Return a context in which a large weight gives a sample the same bits alone as in a batch."""
    return _IGNORES_ROWS.set(True)


def is_large(rows: int, inputs: int, outputs: int) -> bool:
    size = inputs * outputs
    if rows == 0 or min(inputs, outputs) < NARROWEST:
        return False
    if size >= LARGE_WEIGHT and _IGNORES_ROWS.get():
        return True
    return rows >= FEWEST_ROWS and rows * size >= LARGE_PRODUCT


def linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Compute `torch.nn.functional.linear`, with the faster kernel."""
    if not (uses_onednn() and _are_plain(x, weight, bias) and _suit_kernel(x, weight, bias)):
        return nn.functional.linear(x, weight, bias)
    if not torch.is_grad_enabled():
        return _product(x, weight, bias)
    return cast(Tensor, _Linear.apply(x, weight, bias))


def _are_plain(*tensors: Tensor | None) -> bool:
    """Return whether these are dense float32 tensors on the host, and nothing traces or transforms their product."""
    if torch.compiler.is_compiling() or torch._C._is_tracing() or torch.is_autocast_enabled("cpu"):
        return False
    if torch._C._are_functorch_transforms_active() or torch.autograd.forward_ad._current_level >= 0:
        return False
    return all(
        type(each) in (Tensor, nn.Parameter)
        and each.dtype == torch.float32
        and each.is_cpu
        and each.layout == torch.strided
        and not each.is_nested
        for each in tensors
        if each is not None
    )


def _suit_kernel(x: Tensor, weight: Tensor, bias: Tensor | None) -> bool:
    if weight.dim() != 2 or x.shape[-1:] != weight.shape[1:] or (bias is not None and bias.shape != weight.shape[:1]):
        return False
    is_dense = (weight.is_contiguous() or weight.T.is_contiguous()) and (bias is None or bias.is_contiguous())
    return is_dense and is_large(x.shape[:-1].numel(), *weight.shape)


def _kernel(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    product: Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, bias, "none", [], "")
    return product


def _tiles(x: Tensor) -> Iterator[Tensor]:
    """Cut the rows of x[..., k] into tiles with `TILE_ROWS`. The last one is filled up with zeros."""
    rest, count = x.reshape(-1, x.shape[-1]), x.shape[:-1].numel()
    for size in reversed(TILE_ROWS[-2:]):
        while count >= size:
            yield rest[:size]
            rest, count = rest[size:], count - size
    if count:
        lacking = TILE_ROWS[bisect_left(TILE_ROWS, count)] - count
        yield torch.cat([rest, rest.new_zeros(lacking, x.shape[-1])]) if lacking else rest


def _product(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Return x[..., k] @ weight[n, k].T + bias. It is no view, as the caller may change it in place."""
    shape = (*x.shape[:-1], len(weight))
    tiles = list(_tiles(x))
    if len(tiles) == 1:
        return _kernel(tiles[0], weight, bias).resize_(shape)
    product = x.new_empty(shape)
    rest = product.view(-1, len(weight))
    for tile in tiles:
        rest[: len(tile)] = _kernel(tile, weight, bias)[: len(rest)]
        rest = rest[len(tile) :]
    return product


class _Linear(torch.autograd.Function):
    """`_product` with its gradients. As torch's own layer does, it keeps x only for the gradient of the weight."""

    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        of_x, of_weight, _ = context.needs_input_grad
        context.save_for_backward(x if of_weight else None, weight if of_x else None)
        return _product(x, weight, bias)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        x, weight = context.saved_tensors
        is_fast = not torch.is_grad_enabled() and _are_plain(gradient)  # else it is differentiated again, or vectorised
        is_fast = is_fast and not torch._C._functorch.is_legacy_batchedtensor(gradient)
        rows = gradient.reshape(-1, gradient.shape[-1])
        of_x = of_weight = None
        if weight is not None:
            of_x = _product(gradient, weight.T) if is_fast else gradient @ weight
        if x is not None and is_fast and rows.shape[1] * x.shape[-1] <= LARGEST_GRADIENT:
            for of_outputs, inputs in zip(_tiles(rows), _tiles(x), strict=True):
                part = _kernel(of_outputs.T, inputs.T)
                of_weight = part if of_weight is None else of_weight.add_(part)
        elif x is not None:
            of_weight = rows.T @ x.reshape(len(rows), -1)
        return of_x, of_weight, rows.sum(0) if context.needs_input_grad[2] else None
