"""Layers of the stacked engine, with explicit backward passes for n clients of b samples each.

Parameters are [k, *shape], with k = n, or 1 while all clients are equal. Tests check every layer against autograd.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any, Protocol

import numpy as np
import torch
from torch import nn

from fedgen.models.base.target_units import TrainedTargetUnits
from fedgen.parameters import Array

Arrays = dict[str, Array]
Saved = Any

LAYERS: dict[type[nn.Module], Callable[[nn.Module, str], Layer]] = {}


@dataclass(frozen=True)
class Draws:
    """The random numbers of one step, from each client's own generator. `sizes`[n] are the batch sizes."""

    generators: Sequence[torch.Generator]
    sizes: Array

    def bernoulli(self, probability: float, shape: tuple[int, ...]) -> Array:
        """Draw Bernoulli numbers float32[n, b, ...] for each client's real samples, as torch would."""
        drawn = torch.zeros(shape)
        for own, generator, size in zip(drawn, self.generators, self.sizes.tolist(), strict=True):
            own[:size].bernoulli_(probability, generator=generator)
        return drawn.numpy()


class Layer(Protocol):
    """One layer; `prefix` begins the names of its parameters in the model's layout."""

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        """Map x[n, b, ...] to y[n, b, ...] and the values saved for `backward`."""

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        """Map dy[n, b, ...], which may be overwritten, to dx (optional unless `inner`); write gradients[n, *shape]."""


def _parameter_name(module: nn.Module, name: str) -> str | None:
    return name if getattr(module, name.rpartition(".")[2]) is not None else None


def layer_of[T: type](module: type[nn.Module]) -> Callable[[T], T]:
    """Register a class, built from (module, prefix), as the stacked form of a torch module."""

    def add(cls: T) -> T:
        LAYERS[module] = cls
        return cls

    return add


@layer_of(nn.Linear)
class Linear:
    """y = x W^T + b, with W[k, o, i], b[k, o]."""

    def __init__(self, module: nn.Linear, prefix: str) -> None:
        self.weight = f"{prefix}weight"
        self.bias = _parameter_name(module, f"{prefix}bias")

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        y = _times(x, parameters[self.weight].swapaxes(1, 2))
        if self.bias is not None:
            y += parameters[self.bias][:, None]
        return y, x

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        np.matmul(dy.swapaxes(1, 2), saved, out=gradients[self.weight])
        if self.bias is not None:
            np.matmul(np.ones((1, dy.shape[1]), dy.dtype), dy, out=gradients[self.bias][:, None])
        return _times(dy, parameters[self.weight]) if inner else None


def _times(x: Array, matrix: Array) -> Array:
    """x[n, b, i] @ matrix[k, i, o]: one product where k = 1, n of them otherwise."""
    if len(matrix) > 1 or len(x) == 1:
        product: Array = np.matmul(x, matrix)
        return product
    flat: Array = np.dot(x.reshape(-1, x.shape[2]), matrix[0])
    return flat.reshape(*x.shape[:2], -1)


class Plain:
    def __init__(self, module: nn.Module, prefix: str) -> None:
        pass


@layer_of(nn.ReLU)
class Relu(Plain):
    """y = max(x, 0)."""

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        y = np.maximum(x, 0)
        return y, y

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        dx: Array = np.multiply(dy, saved > 0, out=dy)
        return dx


@layer_of(nn.Tanh)
class Tanh(Plain):
    """y = tanh(x)."""

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        y = np.tanh(x)
        return y, y

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        dx: Array = dy * (1 - saved * saved)
        return dx


@layer_of(nn.Dropout)
class Dropout:
    """y = x * keep / (1 - p), keep ~ Bernoulli(1 - p), with the numbers that torch's generator gives the client."""

    def __init__(self, module: nn.Dropout, prefix: str) -> None:
        self.keep = 1 - module.p

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        if self.keep == 1:
            return x, np.float32(1)
        scale = draws.bernoulli(self.keep, x.shape) / np.float32(self.keep) if self.keep else np.float32(0)
        return x * scale, scale

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        dx: Array = dy * saved
        return dx


@layer_of(TrainedTargetUnits)
class Rescale:
    """y = x * deviation + mean, with constants [o]; dx = dy * gain."""

    def __init__(self, module: TrainedTargetUnits, prefix: str) -> None:
        self.mean, self.deviation = module.mean.cpu().numpy(), module.deviation.cpu().numpy()
        self.gain = module.gain.cpu().numpy()

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        return x * self.deviation + self.mean, None

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        dx: Array = dy * self.gain
        return dx


@layer_of(nn.Flatten)
class Flatten(Plain):
    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        return x.reshape(*x.shape[:2], -1), x.shape

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        return dy.reshape(saved)


@layer_of(nn.LayerNorm)
class LayerNorm:
    """y = w (x - mean) / sqrt(variance + eps) + b over the last dimensions, with w[k, *shape], b[k, *shape]."""

    def __init__(self, module: nn.LayerNorm, prefix: str) -> None:
        self.size = prod(module.normalized_shape)
        self.eps = module.eps
        self.weight, self.bias = _parameter_name(module, f"{prefix}weight"), _parameter_name(module, f"{prefix}bias")

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        flat = x.reshape(len(x), -1, self.size)
        centred = flat - flat.mean(-1, keepdims=True)
        scale = 1 / np.sqrt((centred * centred).mean(-1, keepdims=True) + np.float32(self.eps))
        unit = centred * scale
        y = unit
        if self.weight is not None:
            y = unit * parameters[self.weight].reshape(-1, 1, self.size)
        if self.bias is not None:
            y = y + parameters[self.bias].reshape(-1, 1, self.size)
        return y.reshape(x.shape), (unit, scale)

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        unit, scale = saved
        flat = dy.reshape(unit.shape)
        if self.bias is not None:
            gradients[self.bias][:] = flat.sum(1).reshape(gradients[self.bias].shape)
        if self.weight is not None:
            gradients[self.weight][:] = (flat * unit).sum(1).reshape(gradients[self.weight].shape)
            flat = flat * parameters[self.weight].reshape(-1, 1, self.size)
        if not inner:
            return None
        dx: Array = flat - flat.mean(-1, keepdims=True) - unit * (flat * unit).mean(-1, keepdims=True)
        return np.reshape(dx * scale, dy.shape)


@dataclass(frozen=True)
class _Window:
    kernel: tuple[int, int]
    stride: tuple[int, int]
    padding: tuple[int, int]

    def outputs(self, height: int, width: int) -> tuple[int, int]:
        rows, columns = (
            (side + 2 * pad - kernel) // stride + 1
            for side, pad, kernel, stride in zip((height, width), self.padding, self.kernel, self.stride, strict=True)
        )
        return rows, columns

    def part(self, image: Array, row: int, column: int, outputs: tuple[int, int]) -> Array:
        """Return the view [..., *outputs] of image[..., h, w] at offset (row, column) of every window."""
        bottom, right = row + self.stride[0] * outputs[0], column + self.stride[1] * outputs[1]
        return image[..., row : bottom : self.stride[0], column : right : self.stride[1]]

    def positions(self) -> list[tuple[int, int]]:
        return [(row, column) for row in range(self.kernel[0]) for column in range(self.kernel[1])]


def _pair(value: Any) -> tuple[int, int]:
    return (value, value) if isinstance(value, int) else (int(value[0]), int(value[1]))


@layer_of(nn.Conv2d)
class Conv2d:
    """y = W * x + b as one product of unfolded windows, with W[k, o, c, kh, kw], b[k, o]; x[n, b, c, h, w]."""

    def __init__(self, module: nn.Conv2d, prefix: str) -> None:
        self.window = _Window(_pair(module.kernel_size), _pair(module.stride), _pair(module.padding))
        self.weight = f"{prefix}weight"
        self.bias = _parameter_name(module, f"{prefix}bias")

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        n, b, c, height, width = x.shape
        vertical, horizontal = self.window.padding
        if vertical or horizontal:
            x = np.pad(x, ((0, 0),) * 3 + ((vertical, vertical), (horizontal, horizontal)))
        outputs = self.window.outputs(height, width)
        unfolded: Array = np.empty((n, c, len(self.window.positions()), b, *outputs), np.float32)
        for number, position in enumerate(self.window.positions()):
            unfolded[:, :, number] = self.window.part(x, *position, outputs).swapaxes(1, 2)
        unfolded = unfolded.reshape(n, -1, b * outputs[0] * outputs[1])
        weight = parameters[self.weight]
        y = np.matmul(weight.reshape(len(weight), weight.shape[1], -1), unfolded)
        if self.bias is not None:
            y += parameters[self.bias][:, :, None]
        images = np.ascontiguousarray(y.reshape(len(y), -1, b, *outputs).swapaxes(1, 2))
        return images, (unfolded, x.shape, outputs)

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        unfolded, shape, outputs = saved
        n, b, o = dy.shape[:3]
        flat = np.ascontiguousarray(dy.swapaxes(1, 2)).reshape(n, o, -1)
        target = gradients[self.weight]
        np.matmul(flat, unfolded.swapaxes(1, 2), out=_flatten_kernels(target, n, o))
        if self.bias is not None:
            np.sum(flat, axis=2, out=gradients[self.bias])
        if not inner:
            return None
        weight = parameters[self.weight]
        folded = np.matmul(weight.reshape(len(weight), o, -1).swapaxes(1, 2), flat)
        folded = folded.reshape(n, shape[2], -1, b, *outputs)
        dx = np.zeros(shape, np.float32)
        for number, position in enumerate(self.window.positions()):
            part = self.window.part(dx, *position, outputs)
            part += folded[:, :, number].swapaxes(1, 2)
        vertical, horizontal = self.window.padding
        return dx[..., vertical : shape[3] - vertical, horizontal : shape[4] - horizontal]


def _flatten_kernels(gradient: Array, n: int, o: int) -> Array:
    """View gradient[n, o, c, kh, kw] of a flat row as [n, o, c * kh * kw]."""
    size = prod(gradient.shape[2:])
    strides = (gradient.strides[0], size * gradient.itemsize, gradient.itemsize)
    return np.lib.stride_tricks.as_strided(gradient, (n, o, size), strides)


@layer_of(nn.MaxPool2d)
class MaxPool2d:
    """Max pooling. In a tie the first value gets the gradient, as in torch."""

    def __init__(self, module: nn.MaxPool2d, prefix: str) -> None:
        self.window = _Window(_pair(module.kernel_size), _pair(module.stride), _pair(module.padding))

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        outputs = self.window.outputs(*x.shape[-2:])
        first, *rest = self.window.positions()
        y = self.window.part(x, *first, outputs).copy()
        for position in rest:
            np.maximum(y, self.window.part(x, *position, outputs), out=y)
        return y, (x, y)

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        x, y = saved
        dx: Array = np.zeros_like(x)
        left = dy.copy()
        for position in self.window.positions():
            taken = np.where(self.window.part(x, *position, y.shape[-2:]) == y, left, np.float32(0))
            part = self.window.part(dx, *position, y.shape[-2:])
            part += taken
            left -= taken
        return dx


@layer_of(nn.AvgPool2d)
class AvgPool2d:
    def __init__(self, module: nn.AvgPool2d, prefix: str) -> None:
        self.window = _Window(_pair(module.kernel_size), _pair(module.stride), _pair(module.padding))
        self.size = np.float32(prod(self.window.kernel))

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        outputs = self.window.outputs(*x.shape[-2:])
        parts = [self.window.part(x, *position, outputs) for position in self.window.positions()]
        return np.add.reduce(parts) / self.size, x.shape

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        dx = np.zeros(saved, np.float32)
        share = dy / self.size
        for position in self.window.positions():
            part = self.window.part(dx, *position, dy.shape[-2:])
            part += share
        return dx
