"""Estimates from bytecode which attributes the methods of a module's layers read and write.

Bytecode does not show to which object an attribute belongs, so only names are compared.
"""

import dis
import inspect
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import pairwise
from types import CodeType, FunctionType, MethodType

from torch import nn

from fedgen.custom.analysis.bytecode import instructions_of, walk_code
from fedgen.custom.origin import closure_values

CHANGING_METHODS = frozenset({"add", "append", "clear", "extend", "insert", "pop", "remove", "setdefault", "update"})
"""The methods by which a container changes. Those of a tensor end in an underscore."""

PRODUCTS = frozenset({"addmm", "bmm", "cdist", "cosine_similarity", "dot", "einsum", "matmul", "mm", "mv"})
"""The functions that combine the rows of two matrices, such as inputs with a projection or with class prototypes."""


@dataclass
class AttributeUse:
    """The names of the attributes that some code reads, and of those that it assigns or changes in place.

    `looked_up` are those that it may read with `getattr`, and that need not exist. `factors` are the ids of the
    attributes and variables that a function with a matrix product names.
    """

    read: set[str] = field(default_factory=set)
    written: set[str] = field(default_factory=set)
    looked_up: set[str] = field(default_factory=set)
    factors: set[int] = field(default_factory=set)

    @classmethod
    def of(cls, module: nn.Module, is_called: Callable[[str], bool], callers: Iterable[object] = ()) -> AttributeUse:
        """Follow the methods and hooks of all layers, from those whose name `is_called` and from the `callers`."""
        methods = defaultdict[str, list[object]](list)
        for base in {base for layer in module.modules() for base in type(layer).__mro__} - {*nn.Module.__mro__}:
            for name, member in vars(base).items():
                methods[name].append(member)
        pending = [*callers]
        for layer in module.modules():
            pending += [*layer._forward_pre_hooks.values(), *layer._forward_hooks.values()]
            for name, value in vars(layer).items():
                methods[name] += [value] if isinstance(value, FunctionType) else []
        methods.pop("__init__", None)
        pending += [member for name in [*filter(is_called, methods)] for member in methods.pop(name)]

        use, seen = cls(), set[FunctionType]()
        while pending:
            for function in {*_functions_of(pending.pop())} - seen:
                seen.add(function)
                for code in walk_code(function.__code__):
                    use._add(code)
                    use.factors.update(map(id, _named_objects(function, code, module) if _multiplies(code) else ()))
                    pending += _helpers_in(function, code)
                pending += [member for name in use.read & methods.keys() for member in methods.pop(name)]
        return use

    def _add(self, code: CodeType) -> None:
        steps = [each for each in instructions_of(code) if each.opname != "EXTENDED_ARG"]
        item_assignments = {_start_of(each) for each in steps if each.opname in ("STORE_SUBSCR", "DELETE_SUBSCR")}
        may_look_up = not {"getattr", "hasattr"}.isdisjoint(code.co_names)
        for step, following in pairwise(steps):
            if step.opname in ("STORE_ATTR", "DELETE_ATTR"):
                self.written.add(step.argval)
            elif step.opname in ("LOAD_ATTR", "LOAD_SUPER_ATTR"):
                self.read.add(step.argval)
                method = following.argval if following.opname == "LOAD_ATTR" else ""
                is_in_place = method.endswith("_") and not method.endswith("__")
                if is_in_place or method in CHANGING_METHODS or _start_of(step) in item_assignments:
                    self.written.add(step.argval)
            elif may_look_up and step.opname == "LOAD_CONST" and isinstance(step.argval, str):
                self.read.add(step.argval)
                self.looked_up.add(step.argval)


def _functions_of(member: object) -> Iterator[FunctionType]:
    """Yield the function of a method, a property, a partial or a callable object, with and without its decorators."""
    if isinstance(member, type | nn.Module):
        return
    is_wrapper = isinstance(member, property | cached_property | partial | MethodType | staticmethod | classmethod)
    parts = [getattr(member, name, None) for name in ("fget", "func", "__func__")] if is_wrapper else []
    for each in (member, *parts, inspect.getattr_static(type(member), "__call__", None)):
        if isinstance(each, FunctionType):
            yield each
            if isinstance(inner := inspect.unwrap(each), FunctionType):
                yield inner


def _helpers_in(function: FunctionType, code: CodeType) -> list[FunctionType]:
    """Return the functions of the same Python module that some code of a function names."""
    named = (function.__globals__.get(name) for name in code.co_names)
    return [each for each in named if isinstance(each, FunctionType) and each.__module__ == function.__module__]


def _multiplies(code: CodeType) -> bool:
    return not PRODUCTS.isdisjoint(code.co_names) or any(each.argrepr == "@" for each in instructions_of(code))


def _named_objects(function: FunctionType, code: CodeType, module: nn.Module) -> Iterator[object]:
    """Yield the variables of a function, and the attributes of layers and their classes, that its code names."""
    yield from closure_values(function)
    classes = {base for layer in module.modules() for base in type(layer).__mro__}
    for members in (function.__globals__, *map(vars, module.modules()), *map(vars, classes)):
        yield from (members[name] for name in code.co_names if name in members)


def _start_of(step: dis.Instruction) -> object:
    return step.positions and (step.positions.lineno, step.positions.col_offset)
