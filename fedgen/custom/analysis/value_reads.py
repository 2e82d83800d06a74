"""Estimates from bytecode of which objects a module's `forward`, or other custom code, may read the values.

Code that asks an array only for its shape, as in `x.view(-1, X.shape[1])`, does not read its values. Bytecode does not
show to which object an attribute belongs, so a member of a user's class counts as read if any reached code names it.
A name that tensors have too, as in `x.data`, counts only where its owner may be the module.
"""

import dis
import gc
import inspect
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedgen.custom.analysis.bytecode import instructions_of, walk_code
from fedgen.custom.origin import is_importable

SHAPE_ATTRIBUTES = ("shape", "ndim", "dtype", "device")
SHAPE_METHODS = ("size", "dim", "numel")

LOOKUPS = frozenset({"getattr", "vars", "__dict__"})
"""Code with one of these names may read a member without naming it."""

IsCalled = Callable[[type, str], bool]
"""Whether a method of a class is called from outside the code that is analysed."""


def is_forward(cls: type, name: str) -> bool:
    """Return whether torch or Python may call a method of a built module, as they do `forward` and `train`."""
    return name != "__init__" and (name.startswith("__") or hasattr(nn.Module, name))


def is_any_method(cls: type, name: str) -> bool:
    return True


def is_after_building(cls: type, name: str) -> bool:
    """Return whether a method is neither the constructor of a module, nor one that this constructor calls."""
    code = getattr(cls.__init__, "__code__", None)  # type: ignore[misc]
    return not (issubclass(cls, nn.Module) and code and name in ("__init__", *code.co_names))


class ValueReads:
    """The `objects`, by their id, whose values are read if `root` and the methods for which `is_called` holds are used.

    With `whole`, they are all objects that a pickle of `root` contains. The parts of a leaf are omitted.
    """

    def __init__(
        self, root: object, is_called: IsCalled, is_leaf: Callable[[object], bool], whole: bool = False
    ) -> None:
        self.objects: dict[int, Any] = {}
        self._is_called, self._is_whole = is_called, whole
        self._root = root
        self._pending = [root]
        self._names = set[str]()
        self._unnamed_members = defaultdict[str, list[object]](list)
        self._imported_names = set[str]()
        self._imported_methods = defaultdict[str, list[object]](list)
        self._other_arrays: list[tuple[str, object]] = []
        while self._pending:
            value = self._pending.pop()
            if id(value) not in self.objects:
                self.objects[id(value)] = value
                self._pending += () if is_leaf(value) else [*self._children(value)]
        names = self._names | self._imported_names
        while called := names & self._imported_methods.keys():
            for method in [method for name in called for method in self._imported_methods.pop(name)]:
                names.update(_names_in_imported(method))
        self.objects |= {id(array): array for name, array in self._other_arrays if name in names or names & LOOKUPS}

    def _children(self, value: Any) -> Iterator[object]:
        if isinstance(value, FunctionType):
            if _is_pickled_by_value(value):
                yield from self._read_by(value)
            else:
                self._imported_names.update(_names_in_imported(value))
        elif isinstance(value, type):
            for cls in filter(_is_pickled_by_value, value.__mro__):
                for name, member in vars(cls).items():
                    is_method = callable(member) or hasattr(member, "__get__")
                    yield from self._member(name, member, is_method and self._is_called(value, name))
        elif isinstance(value, nn.Module):
            yield from self._members_of_module(value)
        elif not isinstance(value, ModuleType | CodeType):
            yield from gc.get_referents(value)

    def _members_of_module(self, module: nn.Module) -> Iterator[object]:
        """Yield its class and members. Arrays that imported code or a caller has attached are decided at the end."""
        own, of_imported, of_torch = set[str](), set[str](), set[str]()
        has_lookup = False
        for cls in type(module).__mro__:
            assigned = own if _is_pickled_by_value(cls) else of_torch if _is_of_torch(cls) else of_imported
            assigned.update(getattr(cls, "__static_attributes__", ()))
            for name, method in vars(cls).items():
                if name == "__init__":
                    continue
                if assigned is of_imported:
                    self._imported_methods[name].append(method)
                    self._imported_names.update([name] if self._is_called(cls, name) else ())
                has_lookup |= assigned is own and _looks_up_members(method)
        yield type(module)
        for name, member in vars(module).items():
            key = f"self.{name}" if module is self._root and hasattr(Tensor, name) else name
            if name in own and name not in of_imported and name not in of_torch:
                yield from self._member(key, member, is_used=has_lookup)
            elif name not in of_torch and self._is_called is is_forward and isinstance(member, Tensor | np.ndarray):
                self._other_arrays.append((key, member))
            else:
                yield member

    def _member(self, name: str, member: object, is_used: bool) -> Iterator[object]:
        """Yield a member, or keep it until some code has its name."""
        if is_used or self._is_whole or name in self._names:
            yield member
        else:
            self._unnamed_members[name].append(member)

    def _read_by(self, function: FunctionType) -> Iterator[object]:
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        closure = {name: cell.cell_contents for name, cell in cells if cell != CellType()}
        yield from (function.__defaults__, function.__kwdefaults__, vars(function))
        for code in walk_code(function.__code__):
            for load, path, is_measured in _accesses(code):
                if is_measured and not self._is_whole:
                    continue
                for name in _names_in_access(function.__code__, load, path):
                    self._names.add(name)
                    yield from self._unnamed_members.pop(name, ())
                variables = {
                    "LOAD_GLOBAL": function.__globals__,
                    "LOAD_NAME": function.__globals__,
                    "LOAD_DEREF": closure,
                }
                if load.opname in variables and load.argval in variables[load.opname]:
                    value = variables[load.opname][load.argval]
                    yield value if self._is_whole else _follow(value, path)


def _is_pickled_by_value(definition: Any) -> bool:
    return definition.__module__ == "__main__" or not is_importable(definition)


def _is_of_torch(definition: Any) -> bool:
    return str(definition.__module__).partition(".")[0] == "torch"


def _names_in_imported(member: object) -> Iterator[str]:
    """Yield the global and attribute names of a function or property outside torch, whose code is not followed."""
    function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
    if isinstance(function, FunctionType) and not _is_of_torch(function):
        for each in (function, inspect.unwrap(function)):
            for code in walk_code(each.__code__) if isinstance(each, FunctionType) else ():
                for load, path, _ in _accesses(code):
                    yield from _names_in_access(each.__code__, load, path)


def _names_in_access(function: CodeType, load: dis.Instruction, path: Sequence[object]) -> Iterator[str]:
    """Yield the members that an access may name, and each also as "self.NAME" if it may be one of the root module."""
    is_variable = load.opcode in dis.haslocal or load.opcode in dis.hasfree
    owner = load.argrepr.rpartition(", ")[2] if is_variable else None  # one instruction may load two variables
    arguments = function.co_varnames[: function.co_argcount]
    is_method = arguments[:1] == ("self",)
    is_input = is_method and function.co_name == "forward" and owner in arguments[1:]
    for position, name in enumerate((None if is_variable else load.argval, *path)):
        if isinstance(name, str) and not (is_input and hasattr(Tensor, name)):
            yield name
            if not is_method or position == 0 or (position == 1 and owner == "self"):
                yield f"self.{name}"


def _looks_up_members(method: object) -> bool:
    """Return whether a method calls `getattr(self, name)` with a name that it computes."""
    steps = instructions_of(method.__code__) if isinstance(method, FunctionType) else ()
    return any(
        call.argval == "getattr"
        and owner.argrepr.partition(",")[0] == "self"
        and name.opname != "LOAD_ATTR"
        and not (name.opname == "LOAD_CONST" and after.opname in ("CALL", "LOAD_CONST", "LOAD_SMALL_INT"))
        for call, owner, name, after in zip(steps, steps[1:], steps[2:], steps[3:], strict=False)
    )


def _follow(value: Any, path: Iterable[object]) -> object:
    """Return the part of a dict, a list or a plain object that these keys and attributes select."""
    for step in path:
        parts = value if type(value) in (dict, list, tuple) else getattr(value, "__dict__", None)
        if parts is None or isinstance(value, type | ModuleType | nn.Module):
            break
        with suppress(LookupError, TypeError):
            value = parts[step]
            continue
        break
    return value


def _accesses(code: CodeType) -> Iterator[tuple[dis.Instruction, list[object], bool]]:
    """Yield each load, the attributes and constant keys that follow it, and whether they end in a size or shape."""
    instructions = [each for each in instructions_of(code) if each.opname != "EXTENDED_ARG"]
    position = 0
    while position < len(instructions):
        load, start = instructions[position], position
        position += 1
        path: list[object] = []
        is_measured = False
        while step := _step(instructions[position : position + 2]):
            is_size_call = step[0].argval in SHAPE_METHODS and "+" in step[0].argrepr  # as in "size + NULL|self"
            is_measured |= step[0].opname == "LOAD_ATTR" and (step[0].argval in SHAPE_ATTRIBUTES or is_size_call)
            path.append(step[0].argval)
            position += len(step)
        is_length = instructions[start - 1].argrepr == "len + NULL" and instructions[position].opname == "CALL"
        yield load, path, is_measured or is_length


def _step(following: Sequence[dis.Instruction]) -> Sequence[dis.Instruction]:
    """Return the instructions at the start that take an attribute, or an item with a constant key."""
    if following and following[0].opname == "LOAD_ATTR":
        return following[:1]
    is_item = len(following) == 2 and following[1].argrepr == "[]"
    return following if is_item and following[0].opname in ("LOAD_CONST", "LOAD_SMALL_INT") else ()
