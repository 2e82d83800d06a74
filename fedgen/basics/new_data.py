"""Says whether files are read for a new run. Some are refused then, which a stored run or study has accepted."""

from contextlib import AbstractContextManager
from contextvars import ContextVar

_IS_NEW: ContextVar[bool | None] = ContextVar("reads_new_data", default=None)


def reading_new_data(is_new: bool) -> AbstractContextManager[object]:
    """Say whether the data that are read in this block are new, unless an outer block has done so."""
    outer = _IS_NEW.get()
    return _IS_NEW.set(is_new if outer is None else outer)


def reads_new_data() -> bool:
    return _IS_NEW.get() is True


def reads_stored_data() -> bool:
    return _IS_NEW.get() is False
