"""Shares the data sets of a function that cannot be called twice in a process, such as one that opens an LMDB."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from fedgen.data.splits import Splits

IS_IN_USE = re.compile(r"already|\block", re.IGNORECASE)
"""Matches the errors with which LMDB, HDF5, LevelDB and the like refuse a second opening."""


class OpenSplits:
    """Keeps the first result of a call of the data function, for as long as a reader of its samples exists."""

    def __init__(self) -> None:
        self._call: object = None
        self._splits: Splits | None = None

    def __reduce__(self) -> tuple[type[OpenSplits], tuple[()]]:
        return OpenSplits, ()

    def make(self, call: object, function: Callable[[], Any], has_succeeded: bool) -> Any:
        """Return the result of `function`, or else the data sets of an equal `call` that are open in this process.

        A fork has those of its parent. They replace any error of a call that `has_succeeded` in this run, and otherwise
        only an error that says that something is open already.
        """
        try:
            made = function()
        except Exception as error:
            earlier = [each._splits for each in _OPEN if each._call == call]
            if not earlier or not (has_succeeded or IS_IN_USE.search(str(error))):
                raise
            made = earlier[0]
        if self._splits is None and isinstance(made, Splits):
            self._call = call
            self._splits = made
            _OPEN.add(self)
        return made


_OPEN = WeakSet[OpenSplits]()
