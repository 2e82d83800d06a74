"""Reads signatures and annotations that may name types which do not exist at run time.

Python evaluates an annotation only when it is read, so code may name a type that it imports under `TYPE_CHECKING`.
`inspect.signature` and `typing.get_type_hints` then raise `NameError`, and must not be called elsewhere.
"""

import inspect
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, get_args, get_type_hints


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of a function or class. A name that is not defined stays a `ForwardRef`.

    >>> def scale(updates: Undefined, factor: float = 2.0): ...
    >>> [*signature_of(scale).parameters]
    ['updates', 'factor']
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def own_annotations(owner: type) -> dict[str, Any]:
    """Return the annotations that a class declares itself, without those of its bases."""
    return get_annotations(owner, format=Format.FORWARDREF)


def field_types(owner: type) -> dict[str, Any]:
    """Return the types that a class and its bases declare, also if they are written as text."""
    return get_type_hints(owner, include_extras=True, format=Format.FORWARDREF)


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
    function.__annotations__ = get_annotations(function, format=Format.STRING)
    try:
        yield
    finally:
        function.__annotate__ = annotate  # which also drops the strings
