"""Linear and convolutional layers with explicit backward passes, also with spectral normalisation."""

from collections.abc import Callable
from math import sqrt
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.nn.functional import fold

from fedgen.errors import SettingError
from fedgen.generative.gan import ITERATIONS, SpectralConv2d, SpectralLinear
from fedgen.parameters import Tensors

Saved = Any

PreparedLayer = Any
"""A layer's parameters, prepared for computing."""

WRITTEN: dict[type[nn.Module], Callable[[Any, str], ManualBackward]] = {}

ATEN = torch.ops.aten


class ManualBackward(Protocol):
    """One layer; `prefix` begins the names of its parameters."""

    def ready(self, values: Tensors) -> PreparedLayer:
        """Prepare the parameters {name: [...]}. The result is valid until they change."""

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        """Map x[b, ...] to y[b, ...] and the values saved for `backward`."""

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        """Map dy[b, ...], which may be overwritten, to dx (optional unless `inner`); write any weight gradients."""


def manual_backward_of[T: type](module: type[nn.Module]) -> Callable[[T], T]:
    """Register a class, built from (module, prefix), as the written form of a torch module."""

    def add(cls: T) -> T:
        WRITTEN[module] = cls
        return cls

    return add


def images(x: Tensor) -> Tensor:
    """Make x[b, c, h, w] channels-last, with unambiguous strides for a single channel."""
    x = x.contiguous(memory_format=torch.channels_last)
    height, width = x.shape[2:]
    return x if x.shape[1] > 1 else x.as_strided(x.shape, (height * width, 1, width, 1))


def to_fast_format(x: Tensor) -> Tensor:
    """Make images channels-last, and other tensors contiguous."""
    return images(x) if x.dim() == 4 else x.contiguous()


def ordered_as(x: Tensor, other: Tensor) -> Tensor:
    """Give x the strides of another tensor, because kernels are slow or wrong if they differ."""
    return x if x.stride() == other.stride() else torch.empty_like(other).copy_(x)


FEW = 4
"""The channel count up to which folding window products is four times as fast as oneDNN."""


class Weight(NamedTuple):
    """A prepared weight and bias, with 1 / spectral norm as `shrink` and its singular vectors left[o], right[i]."""

    value: Tensor
    bias: Tensor | None
    shrink: float = 1.0
    left: Tensor | None = None
    right: Tensor | None = None

    def correct(self, slope: Tensor) -> None:
        """Convert in place, for W' = W / norm with norm = u^T W v: dW = dW' / norm - <dW' / norm, W> / norm * u v^T."""
        if self.left is not None and self.right is not None:
            flat = slope.flatten(1)
            along = torch.dot(flat.flatten(), self.value.flatten()).item()
            flat.addr_(self.left, self.right, alpha=-along * self.shrink)


class Weights:
    def __init__(self, module: nn.Linear | nn.Conv2d | nn.ConvTranspose2d, prefix: str) -> None:
        self.name = f"{prefix}weight"
        self.bias = f"{prefix}bias" if module.bias is not None else ""
        self.start = module.start if isinstance(module, SpectralLinear | SpectralConv2d) else None

    def of(self, values: Tensors) -> Weight:
        weight = values[self.name]
        bias = values.get(self.bias)
        return Weight(weight, bias) if self.start is None else _spectral(weight, bias, self.start)


def _spectral(weight: Tensor, bias: Tensor | None, start: Tensor) -> Weight:
    """Compute `spectral_norm` with half as many normalisations."""
    matrix = weight.flatten(1)
    across = matrix.t()
    right = start
    for _ in range(ITERATIONS if len(matrix) > 1 else 1):
        right = across.mv(matrix.mv(right))
        right.div_(max(_length(right), 1e-30))
    left = matrix.mv(right)
    shrink = 1 / max(_length(left), 1e-12)
    return Weight(weight, bias, shrink, left.mul_(shrink), right)


def _length(vector: Tensor) -> float:
    return sqrt(vector.dot(vector).item())


@manual_backward_of(nn.Linear)
@manual_backward_of(SpectralLinear)
class GanLinear:
    """y = x W^T / norm + b."""

    def __init__(self, module: nn.Linear, prefix: str) -> None:
        self.weights = Weights(module, prefix)

    def ready(self, values: Tensors) -> PreparedLayer:
        return self.weights.of(values)

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        if ready.bias is None:
            return x.mm(ready.value.t()).mul_(ready.shrink), x
        return torch.addmm(ready.bias, x, ready.value.t(), alpha=ready.shrink), x

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        if gradients is not None and ready.bias is not None:
            torch.sum(dy, 0, out=gradients[self.weights.bias])
        if ready.left is not None:
            dy.mul_(ready.shrink)
        if gradients is not None:
            ready.correct(torch.mm(dy.t(), saved, out=gradients[self.weights.name]))
        return dy.mm(ready.value) if inner else None


@manual_backward_of(nn.Conv2d)
@manual_backward_of(SpectralConv2d)
@manual_backward_of(nn.ConvTranspose2d)
class GanConv2d:
    """Convolutions and transposed ones, with images channels-last."""

    def __init__(self, module: nn.Conv2d | nn.ConvTranspose2d, prefix: str) -> None:
        if module.padding_mode != "zeros" or isinstance(module.padding, str):
            raise SettingError("training.engine 'stacked' knows convolutions with a number of zeros as padding only")
        self.weights = Weights(module, prefix)
        self.transposed = isinstance(module, nn.ConvTranspose2d)
        self.window = (module.stride, module.padding, module.dilation)
        self.rest = (self.transposed, module.output_padding, module.groups)
        self.few = module.groups == 1 and (module.out_channels if self.transposed else module.in_channels) <= FEW
        self.kernel = module.kernel_size

    def ready(self, values: Tensors) -> PreparedLayer:
        """Return the weight, and the normalised channels-last kernel."""
        weight = self.weights.of(values)
        kernel = weight.value if weight.left is None else weight.value * weight.shrink
        return weight, images(kernel)

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        weight, kernel = ready
        x = images(x)
        if not (self.transposed and self.few):
            return ATEN.convolution(x, kernel, weight.bias, *self.window, *self.rest), x
        y = self._spread(x, kernel, self._size(x.shape[2:]))
        return y if weight.bias is None else y.add_(weight.bias[:, None, None]), x

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        weight, kernel = ready
        dy = images(dy)
        by_hand = self.few and not self.transposed
        trained = gradients is not None
        wanted = [inner and not by_hand, trained, False]
        dx: Tensor | None = None
        if any(wanted):
            dx, slope, _ = ATEN.convolution_backward(dy, saved, kernel, None, *self.window, *self.rest, wanted)
        if inner and by_hand:
            dx = self._spread(dy, kernel, saved.shape[2:])
        if gradients is not None:
            weight.correct(torch.mul(slope, weight.shrink, out=gradients[self.weights.name]))
            if weight.bias is not None:
                torch.sum(dy, (0, 2, 3), out=gradients[self.weights.bias])
        return dx

    def _size(self, sides: tuple[int, ...]) -> tuple[int, ...]:
        each = zip(sides, *self.window, self.kernel, self.rest[1], strict=True)
        return tuple(
            (side - 1) * step - 2 * border + apart * (size - 1) + extra + 1
            for side, step, border, apart, size, extra in each
        )

    def _spread(self, y: Tensor, kernel: Tensor, size: tuple[int, ...]) -> Tensor:
        """Convolve y[b, c, h, w] transposed with kernel[c, few, kh, kw] to [b, few, *size], by folding."""
        b, c, height, width = y.shape
        windows = y.permute(0, 2, 3, 1).reshape(-1, c).mm(kernel.reshape(c, -1)).view(b, height * width, -1)
        stride, padding, dilation = self.window
        return fold(windows.mT, size, self.kernel, dilation, padding, stride)
