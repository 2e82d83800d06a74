"""A `dataclass` that creates a frozen class in a fraction of the time, for the hundreds that a run imports.

The standard decorator compiles six methods for each frozen class. This one lets it collect the fields, adds five
methods as closures, and compiles the constructor when it is first used. The result is an ordinary dataclass, which
`fields`, `replace` and the standard decorator of a subclass accept. `InitVar` is not supported.

Code that exported folders copy must use the standard decorator.
"""

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import MISSING, Field, FrozenInstanceError, fields, is_dataclass
from reprlib import recursive_repr
from typing import Any, dataclass_transform, overload

type Methods = dict[str, Callable[..., object]]

METHOD_NAMES = ("__init__", "__setattr__", "__delattr__", "__repr__", "__eq__", "__hash__")


class _Factory:
    """The default of a parameter whose field has a `default_factory`."""

    def __repr__(self) -> str:
        return "<factory>"


@overload
def dataclass[T](cls: type[T], /) -> type[T]: ...
@overload
def dataclass[T](
    *, frozen: bool = False, kw_only: bool = False, eq: bool = True, repr: bool = True
) -> Callable[[type[T]], type[T]]: ...
@dataclass_transform(field_specifiers=(dataclasses.field,))
def dataclass(
    cls: Any = None, /, *, frozen: bool = False, kw_only: bool = False, eq: bool = True, repr: bool = True
) -> Any:
    """Do what `dataclasses.dataclass` does with these options.

    >>> @dataclass(frozen=True)
    ... class Range:
    ...     low: int
    ...     high: int = 9
    >>> dataclasses.replace(Range(1), high=2)
    Range(low=1, high=2)
    """

    def decorate(cls: Any) -> Any:
        if not frozen or any(name in vars(cls) for name in METHOD_NAMES):
            return dataclasses.dataclass(cls, frozen=frozen, kw_only=kw_only, eq=eq, repr=repr)

        cls.__doc__ = cls.__doc__ or cls.__name__  # or it would show a constructor without parameters
        has_base = is_dataclass(cls)  # then the standard decorator must check that both are frozen
        dataclasses.dataclass(cls, frozen=has_base, kw_only=kw_only, init=False, eq=False, repr=False)
        options = cls.__dataclass_params__  # which subclasses and pydantic read
        options.init, options.frozen, options.eq, options.repr = True, True, eq, repr

        own = fields(cls)
        methods = _guards(cls, own)
        if eq:
            methods |= _comparisons(own)
        if repr:
            methods["__repr__"] = _description(own)
        for name, method in methods.items():
            _add_method(cls, name, method)
        cls.__init__ = _PendingConstructor(cls)
        return cls

    return decorate if cls is None else decorate(cls)


def _add_method(cls: type, name: str, method: Callable[..., object]) -> None:
    method.__module__, method.__qualname__, method.__name__ = cls.__module__, f"{cls.__qualname__}.{name}", name
    setattr(cls, name, method)


class _PendingConstructor:
    """Stands for `__init__` until that is first called or inspected. A run uses only some of the classes."""

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def __get__(self, instance: object, owner: type | None = None) -> object:
        constructor = _constructor(self._cls, fields(self._cls))
        _add_method(self._cls, "__init__", constructor)
        return constructor.__get__(instance, owner)


def _constructor(cls: type, own: Sequence[Field[Any]]) -> Callable[..., None]:
    """Compile `__init__`. The names of its globals begin with two underscores, which those of fields cannot."""
    namespace: dict[str, Any] = {"__set": object.__setattr__, "__factory": _Factory()}
    positional, by_keyword, body = ["__self"], list[str](), list[str]()
    for each in own:
        parameter = value = each.name
        if each.default_factory is not MISSING:
            namespace[f"__make_{each.name}"] = each.default_factory
            parameter, value = f"{each.name}=__factory", f"__make_{each.name}()"
            if each.init:
                value = f"{value} if {each.name} is __factory else {each.name}"
        elif not each.init:  # the class has its default
            continue
        elif each.default is not MISSING:
            namespace[f"__default_{each.name}"] = each.default
            parameter = f"{each.name}=__default_{each.name}"
        if each.init:
            (by_keyword if each.kw_only else positional).append(parameter)
        body.append(f"__set(__self, {each.name!r}, {value})")
    if hasattr(cls, "__post_init__"):
        body.append("__self.__post_init__()")

    parameters = [*positional, "*", *by_keyword] if by_keyword else positional
    exec(f"def __init__({', '.join(parameters)}): {'; '.join(body) or 'pass'}", namespace)
    constructor: Callable[..., None] = namespace["__init__"]
    constructor.__annotations__ = {each.name: each.type for each in own if each.init} | {"return": None}
    return constructor


def _guards(cls: Any, own: Sequence[Field[Any]]) -> Methods:
    """Return the methods that freeze a class. A plain subclass may still have further attributes."""
    names = {each.name for each in own}

    def assign(self: object, name: str, value: object) -> None:
        if type(self) is cls or name in names:
            raise FrozenInstanceError(f"cannot assign to field {name!r}")
        super(cls, self).__setattr__(name, value)

    def delete(self: object, name: str) -> None:
        if type(self) is cls or name in names:
            raise FrozenInstanceError(f"cannot delete field {name!r}")
        super(cls, self).__delattr__(name)

    return {"__setattr__": assign, "__delattr__": delete}


def _comparisons(own: Sequence[Field[Any]]) -> Methods:
    compared = [each.name for each in own if each.compare]
    hashed = [each.name for each in own if (each.compare if each.hash is None else each.hash)]

    def equals(self: object, other: object) -> object:
        if other.__class__ is not self.__class__:
            return NotImplemented
        return self is other or all(getattr(self, name) == getattr(other, name) for name in compared)

    def hash_values(self: object) -> int:
        return hash(tuple([getattr(self, name) for name in hashed]))

    return {"__eq__": equals, "__hash__": hash_values}


def _description(own: Sequence[Field[Any]]) -> Callable[[object], str]:
    @recursive_repr()
    def describe(self: object) -> str:
        values = ", ".join(f"{each.name}={getattr(self, each.name)!r}" for each in own if each.repr)
        return f"{self.__class__.__qualname__}({values})"

    return describe
