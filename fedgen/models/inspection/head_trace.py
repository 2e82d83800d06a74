"""Finds the layers that a custom module uses last, by following a batch through its operations.

A layer is *used* where its weights first meet the data. What happens to the weights before that, such as the
normalisation in a cosine classifier, is therefore irrelevant, and so is the order in which layers were created.
A normalisation layer or a PReLU counts as a part of the layer before it.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from fedgen.models.inspection.tracing import passes_gradients
from fedgen.models.tensor_kinds import norm_parameter_names

Names = frozenset[str]


@dataclass(frozen=True)
class Origin:
    """What a tensor was computed from, by the names of parameters.

    Attributes:
        has_data: Whether it depends on the batch.
        last: The parameters that were used last or, without data, from which it was computed.
        earlier: The parameters that were used before these.
        is_layer: Without data, whether it has the weights of a layer, and not only a temperature, a bias or a norm.
    """

    has_data: bool = False
    last: Names = frozenset()
    earlier: Names = frozenset()
    is_layer: bool = False


def find_used_last(module: nn.Module, run: Callable[[nn.Module], object]) -> set[str]:
    """Return the names of the parameters that come last on the way to the result of run(module).

    The module is changed, so it should be a copy.
    """
    tracer = _HeadTracer(module.requires_grad_(False))
    with torch.enable_grad(), tracer:  # so that the module's own `no_grad` can be seen
        result = run(module)
    return set(_join(tracer.origins_of(result)).last)


def _join(origins: Iterable[Origin]) -> Origin:
    """Combine several paths. A layer is not last if one of them has another after it, as with a skip connection."""
    origins = list(origins)
    earlier = Names().union(*(origin.earlier for origin in origins))
    last = Names().union(*(origin.last for origin in origins)) - earlier
    return Origin(any(origin.has_data for origin in origins), last, earlier, any(origin.is_layer for origin in origins))


def layer_path(name: str) -> str:
    """Return the path of the module that owns a parameter, also under a parametrisation such as weight norm."""
    return name.partition(".parametrizations.")[0] if ".parametrizations." in name else name.rpartition(".")[0]


def has_sublayers(module: nn.Module) -> bool:
    return any([*child.parameters()] for key, child in module.named_children() if key != "parametrizations")


def _find_layer(module: nn.Module, name: str) -> Names:
    """Return the names of all parameters of the layer that has this one; none if its owner is no layer."""
    path = layer_path(name)
    layer = module.get_submodule(path)
    return Names() if has_sublayers(layer) else Names(key for key, _ in layer.named_parameters(prefix=path))


def find_elementwise_parameters(module: nn.Module) -> set[str]:
    """Return the parameter names of PReLUs and of normalisation layers. A custom norm is recognised by its name."""
    names = norm_parameter_names(module)
    for path, layer in module.named_modules():
        parameters = dict(layer.named_parameters(prefix=path))
        is_custom_norm = "Norm" in type(layer).__name__ and all(each.dim() <= 1 for each in parameters.values())
        if is_custom_norm or isinstance(layer, nn.PReLU):
            names.update(parameters)
    return names


class _HeadTracer(TorchDispatchMode):
    """Records the `Origin` of each tensor. Tensors that it has not seen come from the batch."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._origins: Any = WeakIdKeyDictionary()
        for buffer in module.buffers():
            self._origins[buffer] = Origin()
        elementwise = find_elementwise_parameters(module)
        for name, parameter in module.named_parameters():
            layer = _find_layer(module, name)
            has_weights = parameter.numel() > 1 and (bool(layer) or parameter.squeeze().dim() > 1)
            is_layer = has_weights and name not in elementwise
            self._origins[parameter] = Origin(last=layer or Names({name}), is_layer=is_layer)

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # importing it takes seconds

    def origins_of(self, values: object) -> list[Origin]:
        tensors = [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]
        return [self._origins.get(tensor, Origin(has_data=True)) for tensor in tensors]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        inputs = self.origins_of((args, kwargs))
        data = _join(origin for origin in inputs if origin.has_data)
        weights = _join(origin for origin in inputs if not origin.has_data)
        if not passes_gradients(func.overloadpacket.__name__):
            origin = Origin(data.has_data)
        elif not data.has_data:
            origin = weights
        elif weights.is_layer:
            origin = Origin(True, last=weights.last, earlier=(data.earlier | data.last) - weights.last)
        else:
            origin = replace(data, last=data.last | weights.last)
        for output in tree_leaves(result):
            if isinstance(output, Tensor) and not isinstance(output, nn.Parameter):
                is_penalty = origin.is_layer and output.numel() == 1  # such as the norm of the weights
                is_differentiable = output.is_floating_point() or output.is_complex()
                self._origins[output] = origin if is_differentiable and not is_penalty else Origin(origin.has_data)
                if func._schema.is_mutable and output._base is not None:
                    self._origins[output._base] = _join([*self.origins_of(output._base), origin])
        return result
