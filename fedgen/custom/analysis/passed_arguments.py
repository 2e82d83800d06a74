"""Finds in the bytecode of a function the variables that it passes to other functions."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from fedgen.custom.analysis.bytecode import instructions_of

LOADS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_DEREF", "LOAD_FAST", "LOAD_FAST_BORROW")
LOADS_OF_TWO = ("LOAD_FAST_LOAD_FAST", "LOAD_FAST_BORROW_LOAD_FAST_BORROW")
WITHOUT_VALUES = ("PUSH_NULL", "EXTENDED_ARG")


class Load(NamedTuple):
    """A value on the stack: the offset of the instruction that has loaded it unchanged, or -1, and its name there."""

    offset: int = -1
    name: object = None
    value: Any = None
    is_constant: bool = False


def simple_calls(code: CodeType, namespace: Mapping[str, object]) -> Iterator[partial[object]]:
    """Yield the calls of globals whose arguments are variables, attributes, constants or calls, each as a `Load`.

    A call of any method `get` is yielded as one of `dict.get`.
    """
    stack: list[Load] = []  # the known top of the real stack
    for instruction in instructions_of(code):
        operation, argument, offset = instruction.opname, instruction.argval, instruction.offset
        if instruction.is_jump_target:  # another path may arrive here with other values
            stack.clear()

        if operation == "LOAD_GLOBAL":
            stack.append(Load(offset, argument, namespace.get(argument)))
        elif operation in LOADS:
            stack.append(Load(offset, argument, is_constant=operation == "LOAD_CONST"))
        elif operation in LOADS_OF_TWO:
            stack += [Load(offset, name) for name in argument]
        elif operation == "LOAD_ATTR" and stack:
            stack.append(Load(value=_attribute_of(stack.pop(), argument)))
        elif operation in ("CALL", "CALL_KW"):
            keywords: Any = stack.pop().name if operation == "CALL_KW" and stack else ()  # of the last arguments
            # The call replaces the function and its arguments by a result that is unknown.
            argument_count = argument
            called = stack[-argument_count - 1 :]
            stack = [*stack[: -argument_count - 1], Load()]
            is_function_known = len(called) > argument_count and callable(called[0].value)
            if is_function_known:
                yield _call_of(called[0].value, called[1:], keywords)
        elif operation not in WITHOUT_VALUES:  # its effect on the stack is not modelled
            stack.clear()


def _attribute_of(owner: Load, name: str) -> object:
    if isinstance(owner.value, ModuleType):
        return vars(owner.value).get(name)
    return partial(dict.get, owner) if name == "get" else None


def _call_of(function: Callable[..., object], arguments: list[Load], keywords: tuple[str, ...]) -> partial[object]:
    count = len(arguments) - len(keywords)
    return partial(function, *arguments[:count], **dict(zip(keywords, arguments[count:], strict=True)))
