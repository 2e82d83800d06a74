"""Layer chains, normalisations and activations with explicit backward passes, all tested against autograd."""

from dataclasses import dataclass
from itertools import pairwise

from torch import Tensor, nn

from fedgen.errors import SettingError
from fedgen.parameters import Tensors
from fedgen.training.engines.backward.products import (
    ATEN,
    WRITTEN,
    GanConv2d,
    GanLinear,
    ManualBackward,
    PreparedLayer,
    Saved,
    manual_backward_of,
    ordered_as,
    to_fast_format,
)


@dataclass(frozen=True)
class Chain:
    """A sequence of layers. `ready` and `saved` have one entry per layer."""

    layers: tuple[ManualBackward, ...]

    def ready(self, values: Tensors) -> list[PreparedLayer]:
        return [layer.ready(values) for layer in self.layers]

    def forward(self, ready: list[PreparedLayer], x: Tensor) -> tuple[Tensor, list[Saved]]:
        saved = []
        for layer, weights in zip(self.layers, ready, strict=True):
            x, for_backward = layer.forward(weights, x)
            saved.append(for_backward)
        return x, saved

    def backward(
        self, ready: list[PreparedLayer], saved: list[Saved], dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        for place in reversed(range(len(self.layers))):
            dx = self.layers[place].backward(ready[place], saved[place], dy, gradients, inner or place > 0)
            if dx is None:
                return None
            dy = dx
        return dy


def chain_of(module: nn.Module, prefix: str) -> Chain:
    """Build the explicit form of a layer or a sequence. Raises SettingError if a layer has none."""
    layers = _layers(module, prefix)
    for before, layer in pairwise(layers):
        if isinstance(layer, GanRelu | LeakyRelu) and isinstance(
            before, GanLinear | GanConv2d | GanLayerNorm | GroupNorm
        ):
            layer.in_place = True  # the previous layer does not save its output
    return Chain(tuple(layers))


def _layers(module: nn.Module, prefix: str) -> list[ManualBackward]:
    if type(module).forward is nn.Sequential.forward:
        children = [(name, child) for name, child in module._modules.items() if child is not None]
        return [layer for name, child in children for layer in _layers(child, f"{prefix}{name}.")]
    if type(module) not in WRITTEN:
        raise SettingError(
            f"training.engine 'stacked' has no layer {type(module).__name__} for networks that are trained in "
            f"alternation; known: {', '.join(sorted(each.__name__ for each in WRITTEN))}; use engine 'vmap' or "
            "'sequential'"
        )
    return [WRITTEN[type(module)](module, prefix)]


class Norm:
    """Base class of normalisations, with an optional weight and bias."""

    def __init__(self, module: nn.LayerNorm | nn.GroupNorm, prefix: str) -> None:
        self.eps = module.eps
        names = dict(module.named_parameters())
        self.weight = f"{prefix}weight" if "weight" in names else ""
        self.bias = f"{prefix}bias" if "bias" in names else ""

    def ready(self, values: Tensors) -> PreparedLayer:
        return values.get(self.weight), values.get(self.bias)

    def wanted(self, ready: PreparedLayer, gradients: Tensors | None, inner: bool) -> list[bool]:
        """Return which of dx and the gradients of weight and bias are needed."""
        return [inner, *(gradients is not None and each is not None for each in ready)]

    def split_gradients(
        self, results: tuple[Tensor, ...], wanted: list[bool], gradients: Tensors | None
    ) -> Tensor | None:
        """Store a kernel's gradients of weight and bias, and return its dx."""
        dx, of_weight, of_bias = results
        if gradients is not None and wanted[1]:
            gradients[self.weight].copy_(of_weight)
        if gradients is not None and wanted[2]:
            gradients[self.bias].copy_(of_bias)
        return dx if wanted[0] else None


@manual_backward_of(nn.LayerNorm)
class GanLayerNorm(Norm):
    """y = w (x - mean) / sqrt(variance + eps) + b over the last dimensions."""

    def __init__(self, module: nn.LayerNorm, prefix: str) -> None:
        super().__init__(module, prefix)
        self.shape = list(module.normalized_shape)

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        y, mean, scale = ATEN.native_layer_norm(x, self.shape, *ready, self.eps)
        return y, (x, mean, scale)

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        x, mean, scale = saved
        wanted = self.wanted(ready, gradients, inner)
        results = ATEN.native_layer_norm_backward(dy, x, self.shape, mean, scale, *ready, wanted)
        return self.split_gradients(results, wanted, gradients)


@manual_backward_of(nn.GroupNorm)
class GroupNorm(Norm):
    """LayerNorm over groups of channels of x[b, c, ...], with one weight and bias a channel."""

    def __init__(self, module: nn.GroupNorm, prefix: str) -> None:
        super().__init__(module, prefix)
        self.groups = module.num_groups

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        x = to_fast_format(x)
        sizes = (len(x), x.shape[1], x[0, 0].numel(), self.groups)
        y, mean, scale = ATEN.native_group_norm(x, *ready, *sizes, self.eps)
        return y, (x, mean, scale, sizes)

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        x, mean, scale, sizes = saved
        wanted = self.wanted(ready, gradients, inner)
        results = ATEN.native_group_norm_backward(ordered_as(dy, x), x, mean, scale, ready[0], *sizes, wanted)
        return self.split_gradients(results, wanted, gradients)


class PlainBackward:
    def __init__(self, module: nn.Module, prefix: str) -> None:
        pass

    def ready(self, values: Tensors) -> PreparedLayer:
        return None


@manual_backward_of(nn.ReLU)
class GanRelu(PlainBackward):
    """y = max(x, 0)."""

    def __init__(self, module: nn.ReLU, prefix: str) -> None:
        self.in_place = False

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        y = x.relu_() if self.in_place else x.relu()
        return y, y

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        dy = ordered_as(dy, saved)
        dx: Tensor = ATEN.threshold_backward(dy, saved, 0, grad_input=dy)
        return dx


@manual_backward_of(nn.LeakyReLU)
class LeakyRelu(PlainBackward):
    """y = x where x > 0, else slope * x."""

    def __init__(self, module: nn.LeakyReLU, prefix: str) -> None:
        self.slope = module.negative_slope
        self.in_place = False

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        if self.in_place and self.slope > 0:  # the sign of y is that of x
            y = nn.functional.leaky_relu_(x, self.slope)
            return y, y
        return nn.functional.leaky_relu(x, self.slope), x

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        dy = ordered_as(dy, saved)
        dx: Tensor = ATEN.leaky_relu_backward(dy, saved, self.slope, False, grad_input=dy)
        return dx


@manual_backward_of(nn.Tanh)
class GanTanh(PlainBackward):
    """y = tanh(x)."""

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        y = x.tanh()
        return y, y

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        dx: Tensor = ATEN.tanh_backward(dy, saved)
        return dx


@manual_backward_of(nn.Sigmoid)
class Sigmoid(PlainBackward):
    """y = 1 / (1 + exp(-x))."""

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        y = x.sigmoid()
        return y, y

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        dx: Tensor = ATEN.sigmoid_backward(dy, saved)
        return dx


@manual_backward_of(nn.Flatten)
@manual_backward_of(nn.Unflatten)
class Reshaped(PlainBackward):
    def __init__(self, module: nn.Flatten | nn.Unflatten, prefix: str) -> None:
        self.module = module

    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        y: Tensor = self.module(x)
        return to_fast_format(y), x.shape

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        return to_fast_format(dy.reshape(saved))


@manual_backward_of(nn.Identity)
class Same(PlainBackward):
    def forward(self, ready: PreparedLayer, x: Tensor) -> tuple[Tensor, Saved]:
        return x, None

    def backward(
        self, ready: PreparedLayer, saved: Saved, dy: Tensor, gradients: Tensors | None, inner: bool
    ) -> Tensor | None:
        return dy
