"""The features of a model, which are the inputs of its head, and loss terms that depend on them."""

from collections.abc import Callable, Collection
from dataclasses import replace
from threading import get_ident
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from fedgen.errors import SettingError
from fedgen.models.inspection.head_trace import has_sublayers, layer_path
from fedgen.models.objectives import Call, LossTerm, TrainingObjective

CONVERSIONS = ("to", "type_as", "expand_as", "view_as", "reshape_as")
"""The methods of a tensor that read only the form of their argument."""


def trace_head_call(compute: Callable[[], Tensor], head: Collection[str]) -> tuple[Tensor, Tensor, Tensor]:
    """Run a forward pass. Return its result, and the inputs and outputs of the head, which has these parameters."""
    watcher = _HeadWatcher(head)
    # The hooks are for all modules, because every engine has its own copy of the model.
    with (
        register_module_forward_pre_hook(watcher.before_call),
        register_module_forward_hook(watcher.after_call),
        watcher,
    ):
        result = compute()
    if not watcher.inputs or watcher.outputs is None:
        raise SettingError(
            f"extra_loss and Model.features need the inputs of the head, and a forward pass has not applied "
            f"{', '.join(sorted(head))} to the samples; name the last layer in model.head"
        )
    return result, next(iter(watcher.inputs.values())), watcher.outputs


def add_term(objective: TrainingObjective, term: LossTerm, head: Collection[str]) -> TrainingObjective:
    def losses(call: Call, x: Tensor, y: Tensor, drawn: Tensor) -> Tensor:
        losses_of_samples, features, outputs = trace_head_call(lambda: objective.losses(call, x, y, drawn), head)
        return losses_of_samples + term(features, outputs, y)

    return replace(objective, losses=losses, term=term)


class _HeadWatcher(TorchFunctionMode):
    """Watches one forward pass for the data that meet the head, as a layer or, in a cosine classifier, as weights.

    Attributes:
        inputs: {path of a layer of the head: its latest inputs}, in the order of their first use.
        outputs: Those of the head if it is one layer that is called, and otherwise those of the module.
    """

    def __init__(self, head: Collection[str]) -> None:
        super().__init__()
        self.inputs: dict[str, Tensor] = {}
        self.outputs: Tensor | None = None
        self._head = head
        self._thread = get_ident()
        self._root: nn.Module | None = None
        self._is_running = False
        self._layers: dict[nn.Module, str] = {}
        # The tensors that do not depend on the samples, by id, and the layer of the head from which each one derives.
        self._constants: dict[int, tuple[Tensor, str | None]] = {}

    def before_call(self, module: nn.Module, inputs: object) -> None:
        if self._root is not None or get_ident() != self._thread:
            return
        self._root = module
        self._constants = {id(buffer): (buffer, None) for buffer in module.buffers()}
        paths = {layer_path(name) for name in self._head}
        for name, weight in module.named_parameters():
            is_of_head = layer_path(name) in paths and (name in self._head or ".parametrizations." in name)
            self._constants[id(weight)] = weight, layer_path(name) if is_of_head and weight.dim() > 1 else None
        layers = {layer: path for path, layer in module.named_modules() if path and path in paths}
        self._layers = {layer: path for layer, path in layers.items() if not has_sublayers(layer)}
        self._is_running = True

    def after_call(self, module: nn.Module, inputs: tuple[object, ...], outputs: object) -> None:
        if not self._is_running or get_ident() != self._thread:
            return
        if module is self._root:
            self._is_running = False
            if isinstance(outputs, Tensor) and (self.outputs is None or len(self.inputs) > 1):
                self.outputs = outputs
        elif module in self._layers and inputs and self._is_data(inputs[0]) and isinstance(outputs, Tensor):
            self.inputs[self._layers[module]], self.outputs = tree_leaves(inputs)[0], outputs

    def _is_data(self, value: object) -> bool:
        return isinstance(value, Tensor) and id(value) not in self._constants and value.is_floating_point()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not self._is_running or not isinstance(result, Tensor | tuple | None):
            return result
        operands = args[:1] if getattr(func, "__name__", "") in CONVERSIONS else (args, kwargs)
        tensors = [leaf for leaf in tree_leaves(operands) if isinstance(leaf, Tensor)]
        origins = [self._constants[id(tensor)][1] for tensor in tensors if id(tensor) in self._constants]
        path = next((origin for origin in origins if origin is not None), None)
        outputs = [leaf for leaf in tree_leaves(args[:1] if result is None else result) if isinstance(leaf, Tensor)]
        if len(origins) == len(tensors):
            self._constants.update({id(output): (output, path) for output in outputs})
            return result
        for output in outputs:  # an operation in place may have written data to a constant or to a view of one
            self._constants.pop(id(output), None)
            self._constants.pop(id(output._base), None)
        if path is not None and (data := [*filter(self._is_data, tensors)]):
            self.inputs[path], self.outputs = data[0], None
        return result
