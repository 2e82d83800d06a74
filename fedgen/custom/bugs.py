"""Makes fedgen's own bugs fail a test, where a run would turn them into a note or a fallback.

Many handlers catch every exception, because custom code may raise anything. They would also hide a bug in fedgen, so
each of them calls a function of this module first. These functions do nothing unless the environment variable
`BUG_LOG` names a file, as it does in the tests. They then append the bug's traceback to that file and raise it again.
The test reads the file, so it also fails if the bug occurred in a worker, or if another handler has caught it.
"""

import dis
import os
import re
import sys
import traceback
from types import TracebackType

from fedgen.custom.origin import is_user_code
from fedgen.errors import FedgenError

BUG_LOG = "FEDGEN_BUG_LOG"

IS_BUG = "fedgen_is_bug"
"""The attribute that keeps the result of `is_bug` on an exception that is pickled, which drops its traceback."""

PROGRAMMING_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, TypeError)
"""The exceptions with which Python reports wrong code. Torch and NumPy reject a model or its input with others."""

ABOUT_PICKLING = re.compile("pickle|Can't get (local|attribute)")
"""Marks the errors with which pickle rejects an object, which may be the user's."""


def is_bug(error: BaseException) -> bool:
    """Return whether a line of fedgen has failed by a programming error, without custom code on the way to it."""
    if hasattr(error, IS_BUG):
        return bool(getattr(error, IS_BUG))
    entries = _list_entries(error)
    if not entries or not isinstance(error, PROGRAMMING_ERRORS):
        return False
    if _passes_custom_code(entries) or ABOUT_PICKLING.search(str(error)):
        return False
    innermost = entries[-1]
    is_in_fedgen = innermost.tb_frame.f_globals.get("__name__", "").startswith("fedgen.")
    if not is_in_fedgen:
        return False
    is_deliberate = _is_at_raise_or_assert(innermost) and not isinstance(error, AssertionError)
    return not is_deliberate


def _is_at_raise_or_assert(entry: TracebackType) -> bool:
    opcode = entry.tb_frame.f_code.co_code[entry.tb_lasti]
    return dis.opname[opcode] == "RAISE_VARARGS"


def raise_if_bug() -> None:
    """Under test, raise the exception that is being handled if it is a bug, or if a bug has caused it."""
    error = sys.exception()
    while error is not None and BUG_LOG in os.environ:
        if is_bug(error):
            _log_and_raise(error)
        error = error.__cause__


def raise_unless_custom() -> None:
    """Under test, raise the exception that is being handled, unless custom code or the machine has caused it.

    This is the stricter form, for work in which neither fedgen nor a library is expected to fail.
    """
    raise_if_bug()
    error = sys.exception()
    is_from_other_process = hasattr(error, IS_BUG)  # without its traceback, only that process could classify it
    if error is None or BUG_LOG not in os.environ or is_from_other_process:
        return
    is_expected = isinstance(error, FedgenError | OSError | MemoryError) or not isinstance(error, Exception)
    if not is_expected and not _passes_custom_code(_list_entries(error)):
        _log_and_raise(error)


class suppress_unless_bug:  # noqa: N801
    """Ignores any exception in the block, as `suppress(Exception)` does, but raises a bug under test."""

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, entry: object) -> bool:
        if not isinstance(error, Exception):
            return False
        raise_if_bug()
        return True


def _list_entries(error: BaseException) -> list[TracebackType]:
    """Return the entries of an exception's traceback, from the handler down to the line that failed."""
    entries = []
    entry = error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    return entries


def _passes_custom_code(entries: list[TracebackType]) -> bool:
    return any(is_user_code(entry.tb_frame.f_code.co_filename) for entry in entries)


def _log_and_raise(error: BaseException) -> None:
    with open(os.environ[BUG_LOG], "a", encoding="utf-8") as log:
        log.write("".join(traceback.format_exception(error)))
    raise error
