"""Debug mode, which skips trial batches and handles no exception, and the end of a run whose debugger is quit."""

from bdb import BdbQuit
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from traceback import walk_tb
from typing import Any

_RAISED = ContextVar[list[BaseException] | None]("raised", default=None)
"""The exceptions that debug mode has let through; None outside it."""


def is_debugging() -> bool:
    return _RAISED.get() is not None


@contextmanager
def debugging(enabled: bool = True) -> Iterator[None]:
    """Enter debug mode. A block that fails raises its first exception, even if a library has wrapped that."""
    raised: list[BaseException] = []
    with _RAISED.set(raised if enabled else None):
        try:
            yield
        except Exception as error:
            if raised and raised[0] is not error:
                raise raised[0] from raised[0].__cause__
            raise


def raise_if_debugging(error: BaseException) -> None:
    """Raise an exception again in debug mode, before the caller handles it."""
    if (raised := _RAISED.get()) is not None:
        raised.append(error)
        raise error


def skipped_when_debugging[**Arguments, Result](
    result: Any,
) -> Callable[[Callable[Arguments, Result]], Callable[Arguments, Result]]:
    """Decorate a function that tries custom code on other inputs than those of training, to return `result` instead."""

    def decorate(trial: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        @wraps(trial)
        def call(*arguments: Arguments.args, **named: Arguments.kwargs) -> Result:
            return result if is_debugging() else trial(*arguments, **named)

        return call

    return decorate


@contextmanager
def stop_on_quit(stop: type[BaseException]) -> Iterator[None]:
    """Raise `stop` if the user quits the debugger in the block.

    `BdbQuit` is an `Exception`, which every trial and every handler of failed clients would catch. In the block it is
    a `KeyboardInterrupt` instead, so that it passes them all, including those of custom code.
    """
    BdbQuit.__bases__ = (KeyboardInterrupt,)
    try:
        yield
    except BdbQuit:
        raise stop("the debugger was quit") from None
    except SystemExit as error:  # how pdb quits
        if not any(frame.f_globals.get("__name__") == "pdb" for frame, _ in walk_tb(error.__traceback__)):
            raise
        raise stop("the debugger was quit") from None
    finally:
        BdbQuit.__bases__ = (Exception,)
