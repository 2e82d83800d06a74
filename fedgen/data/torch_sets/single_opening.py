"""Lets every process call a data function that cannot be called twice, such as one that opens an LMDB.

A fork first releases the data sets that it has inherited. Within one process, a second call shares those of the first.
"""

import gc
import os
import re
from collections.abc import Callable
from typing import Any, Protocol
from weakref import WeakSet

from fedgen.data.torch_sets.splits import Splits

IS_IN_USE = re.compile(r"already|\block", re.IGNORECASE)
"""Matches the errors with which LMDB, HDF5, LevelDB and the like refuse a second opening."""


class Holder(Protocol):
    """An object that refers to a user's data sets."""

    def release_inherited(self) -> None:
        """Forget the data sets if another process has made them."""


HOLDERS = WeakSet[Holder]()


class OpenSplits:
    """Keeps this process's first result of a call of the data function, while a reader of its samples exists."""

    def __init__(self) -> None:
        self._call: object = None
        self._splits: Splits | None = None
        self._process = os.getpid()

    def __reduce__(self) -> tuple[type[OpenSplits], tuple[()]]:
        return OpenSplits, ()

    def release_inherited(self) -> None:
        if self._process != os.getpid():
            self._call = None
            self._splits = None

    def make(self, call: object, function: Callable[[], Any]) -> Any:
        """Return the result of `function`, or that of an equal `call` if it says that something is open already."""
        for holder in list(HOLDERS):
            holder.release_inherited()
        try:
            made = function()
        except Exception as error:
            if not IS_IN_USE.search(str(error)):
                raise
            made = _open_splits_of(call)
        if made is None:
            gc.collect()  # data sets that were released may refer to themselves
            made = function()
        if self._splits is None and isinstance(made, Splits):
            self._call = call
            self._splits = made
            self._process = os.getpid()
            HOLDERS.add(self)
        return made


def _open_splits_of(call: object) -> Splits | None:
    return next((each._splits for each in HOLDERS if isinstance(each, OpenSplits) and each._call == call), None)
