"""Runs a module with other tensors than its own.

- `outputs_of_many` evaluates many models on the same samples, with one product per layer.
- `Applied` and `TensorPlaces` give access to a module's tensors, so that they can be replaced.
- `singular_vectors` recomputes the buffers of spectral norms for replaced weights.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm

from fedgen.parameters import Layout, Tensors

MAX_OUTPUT_VALUES = 1 << 22
"""The most values in a layer's output for all the models that are computed at once: 16 MiB."""

PLAIN: Mapping[type[nn.Module], Callable[[Tensor], Tensor]] = {
    nn.Identity: lambda x: x,
    nn.Dropout: lambda x: x,
    nn.ReLU: torch.relu,
    nn.Tanh: torch.tanh,
}
"""The functions that parameter-free layers compute in evaluation."""


def supports_module(module: nn.Module, layout: Layout, x: Tensor) -> bool:
    """Return whether `outputs_of_many` supports the module: a sequence of linear and plain layers without hooks."""
    if type(module) is not nn.Sequential or not len(module):
        return False
    parts = [module, *module]
    if any(part._forward_hooks or part._forward_pre_hooks for part in parts):
        return False
    first = module[0]
    flat = type(first) is nn.Flatten and (first.start_dim, first.end_dim) == (1, -1)
    layers = list(module)[1:] if flat else list(module)
    known = all(type(layer) is nn.Linear or type(layer) in PLAIN for layer in layers)
    named = {name for name, _ in module.named_parameters(remove_duplicate=False)}
    return known and (flat or x.dim() == 2) and named == set(layout.shapes)


def outputs_of_many(module: nn.Module, layout: Layout, rows: Tensor, x: Tensor) -> Iterator[Tensor]:
    """[s, c] of each of the models rows[n, d], for the samples x[s, ...]."""
    x = x.flatten(1)
    widest = max([x.shape[1], *(layer.out_features for layer in module.children() if isinstance(layer, nn.Linear))])
    for some in rows.split(max(1, MAX_OUTPUT_VALUES // max(1, len(x) * widest))):
        yield from _outputs(module, _views(layout, some), x.expand(len(some), *x.shape))


def _views(layout: Layout, rows: Tensor) -> Tensors:
    return {name: rows[:, part].reshape(len(rows), *shape) for name, (part, shape) in layout.columns.items()}


def _outputs(module: nn.Module, tensors: Tensors, x: Tensor) -> Tensor:
    """x[n, s, i] -> [n, s, c]."""
    for name, layer in module._modules.items():
        if type(layer) is nn.Linear:
            weight = tensors[f"{name}.weight"].transpose(1, 2)
            bias = tensors.get(f"{name}.bias")
            x = torch.bmm(x, weight) if bias is None else torch.baddbmm(bias[:, None], x, weight)
        elif layer is not None and type(layer) in PLAIN:
            x = PLAIN[type(layer)](x)
    return x


class Applied(nn.Module):
    """Lets `functional_call` replace the tensors of a module while a function uses it in any way."""

    def __init__(self, module: nn.Module, function: Callable[[], object]) -> None:
        super().__init__()
        self.module, self.function = module, function

    def forward(self) -> object:
        return self.function()


@dataclass(frozen=True)
class TensorPlaces:
    """A module's parameters by name, and for each buffer its owner's buffer table and its name there."""

    parameters: Mapping[str, nn.Parameter]
    buffer_owners: Mapping[str, tuple[dict[str, Tensor | None], str]]

    @classmethod
    def of(cls, module: nn.Module) -> TensorPlaces:
        buffer_owners = {}
        for name, _ in module.named_buffers():
            path, _, attribute = name.rpartition(".")
            buffer_owners[name] = (module.get_submodule(path)._buffers, attribute)
        return cls(dict(module.named_parameters()), buffer_owners)

    def buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the current buffers, which the module may have replaced, without any graph that it attached."""
        for name, (table, attribute) in self.buffer_owners.items():
            if (buffer := table[attribute]) is not None:
                if buffer.grad_fn is not None:
                    buffer = table[attribute] = buffer.detach()
                yield name, buffer


class Normalised(NamedTuple):
    """Names of a weight and of its left and right singular vectors; dim: of the weight's outputs."""

    weight: str
    left: str
    right: str
    dim: int


def singular_vectors(module: nn.Module, tensors: Tensors) -> Tensors:
    """Compute {buffer name: singular vector} of every weight under torch's spectral norm, for the given weights.

    Training refines the vectors by one iteration per step, and they stay with the client. Averaged weights need their
    own, by power iteration from the module's vectors.
    """
    vectors: Tensors = {}
    for norm in _spectral_norms(module):
        weight = tensors[norm.weight] if norm.weight in tensors else module.get_parameter(norm.weight).detach()
        matrix = weight.movedim(norm.dim, 0).flatten(1)
        left, right = module.get_buffer(norm.left), module.get_buffer(norm.right)
        for _ in range(30):
            right = normalize(matrix.mT @ left, dim=0)
            left = normalize(matrix @ right, dim=0)
        vectors |= {norm.left: left, norm.right: right}
    return vectors


def spectral_vectors(module: nn.Module) -> set[str]:
    """Return the names of the buffers that `singular_vectors` computes."""
    return {name for norm in _spectral_norms(module) for name in (norm.left, norm.right)}


def _spectral_norms(module: nn.Module) -> Iterator[Normalised]:
    """The weights under torch.nn.utils.parametrizations.spectral_norm, and under the older hook of that name."""
    for path, part in module.named_modules():
        if isinstance(part, _SpectralNorm) and hasattr(part, "_u"):  # a vector is divided by its length alone
            weight = f"{path.rpartition('.')[0]}.original"
            yield Normalised(weight, f"{path}._u", f"{path}._v", part.dim)
        for hook in part._forward_pre_hooks.values():
            if isinstance(hook, SpectralNorm):
                name = f"{path}.{hook.name}" if path else hook.name
                yield Normalised(f"{name}_orig", f"{name}_u", f"{name}_v", hook.dim)
