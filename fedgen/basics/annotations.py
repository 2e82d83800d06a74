"""Reads signatures and annotations that may name types which do not exist at run time.

Python evaluates an annotation only when it is read, so code may name a type that it imports under `TYPE_CHECKING`.
`inspect.signature` and `typing.get_type_hints` then raise `NameError`, and must not be called elsewhere.
A quoted name in a union, as in `"Tensor" | None`, raises `TypeError` in every format, as a string has no operator `|`.
"""

import inspect
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Union, get_args, get_type_hints


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a function or class. A name that is not defined stays a `ForwardRef`.

    >>> def scale(updates: Undefined, factor: float = 2.0): ...
    >>> [*signature_of(scale).parameters]
    ['updates', 'factor']
    """
    return _read(partial(inspect.signature, annotation_format=Format.FORWARDREF), function)


def own_annotations(owner: type) -> dict[str, Any]:
    """Return the annotations that a class declares itself, without those of its bases."""
    return _read(partial(get_annotations, format=Format.FORWARDREF), owner)


def field_types(owner: type) -> dict[str, Any]:
    """Return the types that a class and its bases declare, also if they are written as text."""
    return _read(partial(get_type_hints, include_extras=True, format=Format.FORWARDREF), owner)


def is_undefined(annotation: object) -> bool:
    """Return whether an annotation names a type that does not exist at run time.

    >>> is_undefined(list[ForwardRef("Tensor")] | None), is_undefined(list[int])
    (True, False)
    """
    parts = annotation if isinstance(annotation, list) else get_args(annotation)  # a list is a `Callable`'s arguments
    return isinstance(annotation, ForwardRef) or any(map(is_undefined, parts))


@contextmanager
def annotations_as_text(function: Callable[..., object]) -> Iterator[None]:
    """Make a function's annotations strings for a while, because a library is about to evaluate them."""
    annotate = getattr(function, "__annotate__", None)
    if annotate is None:  # it has no annotations, or the future import has made them strings
        yield
        return
    function.__annotations__ = _read(partial(get_annotations, format=Format.STRING), function)
    try:
        yield
    finally:
        function.__annotate__ = annotate  # which also drops the strings


def _read[Result](read: Callable[[Any], Result], owner: object) -> Result:
    """Return `read(owner)`, if need be while the quoted names of its annotations can be joined with `|`."""
    try:
        return read(owner)
    except TypeError:
        with ExitStack() as stack:
            for annotate in {*_annotation_functions(owner)}:
                code = annotate.__code__
                stack.callback(setattr, annotate, "__code__", code)
                constants = (_QuotedName(each) if type(each) is str else each for each in code.co_consts)
                annotate.__code__ = code.replace(co_consts=tuple(constants))
            return read(owner)


class _QuotedName(str):
    """A string that a union takes for the name of a type."""

    __slots__ = ()

    def __or__(self, other: Any) -> Any:
        return Union[str(self), str(other) if isinstance(other, str) else other]  # noqa: UP007

    __ror__ = __or__


def _annotation_functions(owner: Any) -> Iterator[FunctionType]:
    """Yield the functions that evaluate the annotations of a callable, and of those that it stands for."""
    if isinstance(owner, partial | MethodType):
        yield from _annotation_functions(owner.func if isinstance(owner, partial) else owner.__func__)
        return
    owner = inspect.unwrap(owner)
    cls = owner if isinstance(owner, type) else type(owner)
    methods = (inspect.unwrap(getattr(cls, name)) for name in ("__init__", "__new__", "__call__") if hasattr(cls, name))
    for each in (owner, *cls.__mro__, *methods):
        if isinstance(each, FunctionType | type) and (annotate := getattr(each, "__annotate__", None)):
            yield annotate
