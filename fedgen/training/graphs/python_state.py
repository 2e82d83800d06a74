"""Finds the Python values on which a pass may depend, so that a CUDA graph does not freeze one that changes.

The search begins at the module and the loss. It follows custom code to the globals, closures and attributes that its
bytecode names. Of the layers of known libraries, it takes only the attributes.
"""

import dis
import pickle
import random
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from operator import is_
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.custom.analysis.bytecode import walk_code
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.device_transfer import attributes_of
from fedgen.custom.origin import is_user_code
from fedgen.models.inspection.attributes import plain_attributes
from fedgen.models.inspection.hooks import list_global_hooks, list_hooks, name_user_hook

LIBRARIES = frozenset(
    {"bitsandbytes", "fedgen", "kernels", "numpy", "peft", "timm", "torch", "torchvision", "transformers"}
)
"""The packages whose code depends only on its arguments and on the attributes of its layers."""

PLAIN_VALUES = (type(None), bool, int, float, complex, str, bytes, np.generic)

IMPLICIT_NAMES = ("forward", "backward", "setup_context", "data", "maps", "queue")
"""Attributes that code uses without naming them: torch's entry points, and the contents of Python's containers."""

MOST_VARIABLES, MOST_ITEMS = 2000, 20_000
"""The numbers of watched variables, and of items in one, beyond which a step gets no graph."""

MOST_ARRAY_BYTES = 1 << 16
"""The size up to which the values of an array on the host are watched. A pass that reads one waits anyway."""


@dataclass(frozen=True)
class WatchedValues:
    """Some values, which `read` returns, with a name for each or one for all."""

    names: Sequence[str]
    read: Callable[[], Iterable[object]]


class ValueSnapshot:
    """The values of some variables at one moment. It keeps them alive, as a graph may hold their addresses."""

    def __init__(self, variables: Iterable[WatchedValues]) -> None:
        self._values = [(each, tuple(each.read())) for each in variables]

    def first_change(self) -> str:
        """Return the name of a variable that has another value now, or ""."""
        for variables, before in self._values:
            now = tuple(variables.read())
            if len(now) != len(before):
                return variables.names[0]
            if all(map(is_, before, now, strict=True)):
                continue
            for place, (old, new) in enumerate(zip(before, now, strict=True)):
                if old is not new and not (isinstance(old, PLAIN_VALUES) and type(old) is type(new) and old == new):
                    return variables.names[place if len(variables.names) == len(now) else 0]
        return ""


class PythonState:
    """What the passes of a module depend on besides tensors. `code` is what they call besides it, such as the loss.

    Attributes:
        of_layers: The attributes, children, hooks and addresses of the layers, also of those outside the module.
        of_code: The variables that custom code names.
        of_writes: The version counters of tensors outside the module. Only the pass itself must not change these.
        has_custom_code: Whether the search has met any.
        obstacle: Why no graph can replace a pass, if the code alone shows that; else "".
    """

    def __init__(self, module: nn.Module, code: Iterable[object] = ()) -> None:
        self._layers = set(module.modules())
        self._names = set(IMPLICIT_NAMES)  # the attributes that custom code may use
        name_count = 0
        while name_count < len(self._names):  # code that is found late may name attributes of earlier objects
            name_count = len(self._names)
            self.of_layers: list[WatchedValues] = [WatchedValues(["a global hook"], list_global_hooks)]
            self.of_code: list[WatchedValues] = []
            self.of_writes: list[WatchedValues] = []
            self.has_custom_code = False
            self.obstacle = ""
            self._hooks = list_global_hooks()
            self._visited: dict[int, object] = {}
            self._pending = deque([("", module), *(("the loss", each) for each in code)])
            while self._pending and len(self.of_code) < MOST_VARIABLES:
                with suppress_unless_bug():  # an object may raise anything when it is asked for its attributes
                    self._visit(*self._pending.popleft())
        if self._pending:
            self.obstacle = "its code uses too many Python values to watch them"
        if hook := name_user_hook(self._hooks):
            self.obstacle = f"it runs the hook {hook!r}"
        if any(re.fullmatch(r"register_\w*hook", name) for name in self._names):
            self.obstacle = "custom code registers a hook in it"

    def _visit(self, name: str, value: Any) -> None:
        if isinstance(value, PLAIN_VALUES) or id(value) in self._visited:
            return
        self._visited[id(value)] = value
        match value:
            case nn.Module():
                self._visit_layers(name, value)
            case Tensor() if not value.is_cpu:
                self.of_code.append(WatchedValues([name], partial(_list_addresses, [value])))
                self.of_writes.append(WatchedValues([name], partial(_list_versions, [value])))
            case Tensor() | np.ndarray() | torch.Generator() | random.Random():
                self.of_code.append(WatchedValues([name], partial(_describe_contents, value)))
            case np.random.Generator() | np.random.RandomState():
                self.of_code.append(WatchedValues([name], partial(_describe_contents, value)))
            case Iterator():
                self.obstacle = f"it may advance the iterator {name!r}"
            case dict() | list() | set() | deque() | tuple() if len(value) > MOST_ITEMS:
                self.obstacle = f"{name!r} has too many items to watch them"
            case dict() | list() | set() | deque() | tuple():
                self.of_code.append(WatchedValues([name], partial(_list_items, value)))
                self._pending.extend((name, item) for item in _list_items(value))
            case FunctionType():
                self._visit_function(value)
            case MethodType() | staticmethod() | classmethod():
                self._pending.extend([(name, value.__func__), (name, getattr(value, "__self__", None))])
            case property():
                self._pending.append((name, value.fget))
            case partial():
                self._pending.extend([(name, value.func), (name, value.args), (name, value.keywords)])
            case ModuleType():
                if _is_custom(value):
                    self._follow(value.__name__, vars(value), sorted(vars(value).keys() & self._names))
            case type():
                self._visit_class(value)
            case _:
                self._visit_object(name, value)

    def _follow(self, owner: str, namespace: Mapping[str, object], names: Sequence[str]) -> None:
        """Watch some variables of a namespace, and visit their values."""
        if names:
            full_names = [f"{owner}.{name}" if owner else name for name in names]
            self.of_code.append(WatchedValues(full_names, lambda: map(namespace.get, names)))
            self._pending.extend(zip(full_names, map(namespace.get, names), strict=True))

    def _visit_function(self, function: FunctionType) -> None:
        cells = function.__closure__ or ()
        enclosed = zip(function.__code__.co_freevars, _list_contents(cells), strict=True)
        if not _is_custom(function):  # it may wrap custom code, as a decorator does
            self._pending.extend((name, value) for name, value in enclosed if callable(value))
            return
        self.has_custom_code = True
        if cells:
            self.of_code.append(WatchedValues(function.__code__.co_freevars, partial(_list_contents, cells)))
        self._pending.extend(enclosed)
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        self._pending.extend((f"a default argument of {function.__name__}", value) for value in defaults)
        global_names = set()
        for instruction in chain.from_iterable(map(dis.get_instructions, walk_code(function.__code__))):
            if instruction.opname.endswith("_GLOBAL"):
                global_names.add(instruction.argval)
            elif instruction.opname == "IMPORT_NAME":
                self._pending.append((instruction.argval, sys.modules.get(instruction.argval)))
            elif "FAST" not in instruction.opname and isinstance(instruction.argval, str):
                self._names.add(instruction.argval)  # an attribute, or a string that `getattr` may get
        self._follow("", function.__globals__, sorted(global_names))
        self._follow(function.__name__, vars(function), sorted(vars(function).keys() & self._names))

    def _visit_class(self, kind: type) -> None:
        for base in filter(_is_custom, kind.__mro__):
            self.has_custom_code = True
            special = {name for name, value in vars(base).items() if name.startswith("__") and callable(value)}
            used = (vars(base).keys() & self._names | special) - {"__init__", "__post_init__", "__annotate_func__"}
            self._follow(base.__name__, vars(base), sorted(used))

    def _visit_object(self, name: str, value: object) -> None:
        attributes = attributes_of(value)
        used = sorted(attributes.keys() & self._names)
        if used:
            names = [f"{name}.{key}" for key in used]
            self.of_code.append(WatchedValues(names, lambda: (getattr(value, key, None) for key in used)))
            self._pending.extend(zip(names, map(attributes.get, used), strict=True))
        self._pending.append((name, type(value)))
        if not _is_custom(type(value)):  # it may wrap custom code, as fedgen's losses do
            self._pending.extend((name, each) for each in attributes.values() if callable(each))

    def _visit_layers(self, name: str, module: nn.Module) -> None:
        for path, layer in module.named_modules(prefix=name):
            self._visited[id(layer)] = layer
            self._visit_layer(path, layer)
        if module not in self._layers:  # such as a teacher
            tensors = [*module.parameters(), *module.buffers()]
            self._pending.extend((name, each) for each in tensors if each.is_cpu)  # a graph would freeze their values
            self.of_writes.append(WatchedValues([name], partial(_list_versions, tensors)))

    def _visit_layer(self, path: str, layer: nn.Module) -> None:
        attributes = plain_attributes(layer)
        keys = [key for key in attributes if not key.startswith("_flat_weight")]  # RNNs list their weights anew
        tensors = {key: each for key, each in (layer._parameters | layer._buffers).items() if each is not None}
        own_name, prefix = path or type(layer).__name__, path and f"{path}."
        self.of_layers += [
            WatchedValues([prefix + key for key in (*keys, "training")], partial(_list_attributes, layer, keys)),
            WatchedValues([prefix + key for key in tensors] or [own_name], partial(_list_tensor_addresses, layer)),
            WatchedValues([own_name], partial(_describe_structure, layer)),
        ]
        self._hooks += list_hooks(layer)
        self._pending.extend([(own_name, type(layer)), (own_name, type(layer).forward)])
        self._pending.extend((prefix + key, value) for key, value in attributes.items() if callable(value))
        mutable_keys = [key for key in keys if not isinstance(attributes[key], PLAIN_VALUES)]
        self._follow(path, vars(layer), [key for key in mutable_keys if key in self._names])


def _package_of(definition: object) -> str:
    if isinstance(definition, FunctionType):  # `wraps` gives a function the `__module__` of another
        name = definition.__globals__.get("__name__")
    else:
        name = definition.__name__ if isinstance(definition, ModuleType) else getattr(definition, "__module__", "")
    return str(name).partition(".")[0]


def _is_custom(definition: object) -> bool:
    """Return whether a function, a class or a Python module is neither part of Python nor of the `LIBRARIES`."""
    if isinstance(definition, FunctionType) and is_user_code(definition.__code__.co_filename):
        return True
    package = _package_of(definition)
    return package not in LIBRARIES and package not in sys.stdlib_module_names


def _list_contents(cells: Iterable[CellType]) -> list[object]:
    contents = []
    for cell in cells:
        try:
            contents.append(cell.cell_contents)
        except ValueError:  # the variable is not assigned yet
            contents.append(None)
    return contents


def _list_items(container: Any) -> list[object]:
    return [len(container), *(container.values() if isinstance(container, dict) else container)]


def _describe_contents(value: Any) -> list[object]:
    """Describe an array on the host or a generator of random numbers."""
    if isinstance(value, torch.Generator):
        value = value.get_state()
    if isinstance(value, Tensor):
        is_readable = value.layout == torch.strided and value.nbytes <= MOST_ARRAY_BYTES
        return [repr(value.tolist())] if is_readable else _list_versions([value])
    if isinstance(value, np.ndarray):
        return [value.tobytes()] if value.nbytes <= MOST_ARRAY_BYTES else []
    return [object() if isinstance(value, random.SystemRandom) else pickle.dumps(value)]


def _list_addresses(tensors: Iterable[Tensor]) -> list[int]:
    return [tensor.data_ptr() if tensor.layout == torch.strided else id(tensor) for tensor in tensors]


def _list_versions(tensors: Iterable[Tensor]) -> list[object]:
    return [tensor._version for tensor in tensors if not tensor.is_inference()]


def _list_attributes(layer: nn.Module, keys: Sequence[str]) -> list[object]:
    return [*map(vars(layer).get, keys), layer.training]


def _describe_structure(layer: nn.Module) -> list[object]:
    are_trained = [each.requires_grad for each in layer._parameters.values() if each is not None]
    return [len(vars(layer)), *are_trained, *layer._modules.values(), *list_hooks(layer)]


def _list_tensor_addresses(layer: nn.Module) -> list[int]:
    return _list_addresses(each for each in (*layer._parameters.values(), *layer._buffers.values()) if each is not None)


def host_generators() -> ValueSnapshot:
    """Take a snapshot of the global generators of torch, NumPy and Python on the host."""

    def read() -> list[object]:
        return [torch.get_rng_state().numpy().tobytes(), *map(pickle.dumps, (np.random.get_state(), random.getstate()))]

    return ValueSnapshot([WatchedValues(["torch", "NumPy", "Python"], read)])
