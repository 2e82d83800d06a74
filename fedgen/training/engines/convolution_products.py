"""Computes convolutions as matrix products, as cuDNN has no fast kernel for clients with weights of their own."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import product
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.overrides import TorchFunctionMode

from fedgen.machine.device import HOST

Sizes = int | Sequence[int]


def convolving_on(device: torch.device) -> AbstractContextManager[object]:
    """Return the context in which the convolutions of many clients are fastest on this device."""
    return nullcontext() if device == HOST else AsProducts()


class AsProducts(TorchFunctionMode):
    """A torch mode that computes convolutions as matrix products."""

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> Any:
        computed: Callable[..., Any] = PRODUCTS.get(func, func)
        return computed(*args, **(kwargs or {}))


def convolution(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Sizes = 1,
    padding: Sizes | str = 0,
    dilation: Sizes = 1,
    groups: int = 1,
) -> Tensor:
    """Compute torch.conv1d, 2d or 3d of x[s, c, ...] and weight[o, c / groups, *kernel] as a product."""
    kernel = weight.shape[2:]
    if x.dim() == weight.dim() - 1:  # a single sample
        return convolution(x[None], weight, bias, stride, padding, dilation, groups)[0]
    steps = _each(stride, kernel)
    dilations = _each(dilation, kernel)
    spans = [gap * (size - 1) for gap, size in zip(dilations, kernel, strict=True)]
    x = pad(x, _borders(padding, spans)).transpose(0, 1)
    sides = [(side - span - 1) // step + 1 for side, span, step in zip(x.shape[2:], spans, steps, strict=True)]
    columns = torch.stack([x[place] for place in _places(kernel, sides, steps, dilations)], 1)  # [c, k, s, ...]
    columns = columns.flatten(2).flatten(0, 1).unflatten(0, (groups, -1))
    products = weight.flatten(1).unflatten(0, (groups, -1)) @ columns
    return _with_bias(products.flatten(0, 1).unflatten(1, (-1, *sides)), bias)


def conv_transpose(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Sizes = 1,
    padding: Sizes = 0,
    output_padding: Sizes = 0,
    groups: int = 1,
    dilation: Sizes = 1,
) -> Tensor:
    """Compute torch.conv_transpose1d, 2d or 3d of x[s, c, ...] and weight[c, o / groups, *kernel] as a product."""
    kernel = weight.shape[2:]
    if x.dim() == weight.dim() - 1:
        return conv_transpose(x[None], weight, bias, stride, padding, output_padding, groups, dilation)[0]
    steps = _each(stride, kernel)
    dilations = _each(dilation, kernel)
    x = x.transpose(0, 1)
    sides = x.shape[2:]
    factors = weight.flatten(1).unflatten(0, (groups, -1)).transpose(1, 2)  # [g, o / g * k, c / g]
    columns = (factors @ x.flatten(1).unflatten(0, (groups, -1))).flatten(0, 1)
    columns = columns.unflatten(0, (-1, kernel.numel())).unflatten(2, (-1, *sides))  # [o, k, s, ...]
    whole = [
        (side - 1) * step + gap * (size - 1) + 1 + more
        for side, step, gap, size, more in zip(
            sides, steps, dilations, kernel, _each(output_padding, kernel), strict=True
        )
    ]
    out = columns.new_zeros(len(columns), x.shape[1], *whole)
    for place, column in zip(_places(kernel, sides, steps, dilations), columns.unbind(1), strict=True):
        out[place] += column
    return _with_bias(pad(out, [-border for border in _borders(padding, kernel)]), bias)


def _places(
    kernel: Sequence[int], sides: Sequence[int], steps: Sequence[int], dilations: Sequence[int]
) -> Iterator[Any]:
    """Yield, for each kernel offset, the index of the strided positions that it covers in the larger image."""
    for weight in product(*map(range, kernel)):
        begins = [gap * number for gap, number in zip(dilations, weight, strict=True)]
        yield (
            ...,
            *(slice(at, at + step * (side - 1) + 1, step) for at, step, side in zip(begins, steps, sides, strict=True)),
        )


def _with_bias(sums: Tensor, bias: Tensor | None) -> Tensor:
    if bias is not None:
        sums = sums + bias.view(-1, *[1] * (sums.dim() - 1))
    return sums.transpose(0, 1)


def _borders(padding: Sizes | str, spans: Sequence[int]) -> list[int]:
    """Convert a padding to the argument of `pad`, last dimension first."""
    if isinstance(padding, str):
        pairs = [(span // 2, span - span // 2) if padding == "same" else (0, 0) for span in spans]
    else:
        pairs = [(border, border) for border in _each(padding, spans)]
    return [border for pair in reversed(pairs) for border in pair]


def _each(value: Sizes, sides: Sequence[int]) -> list[int]:
    values = [value] if isinstance(value, int) else list(value)
    return values * (len(sides) // len(values))


PRODUCTS: Mapping[Callable[..., Any], Callable[..., Tensor]] = {
    **dict.fromkeys([torch.conv1d, torch.conv2d, torch.conv3d], convolution),
    **dict.fromkeys([torch.conv_transpose1d, torch.conv_transpose2d, torch.conv_transpose3d], conv_transpose),
}
