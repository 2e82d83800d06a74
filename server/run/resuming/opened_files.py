"""Sees which of the files that the user's code names it opens during a run. Workers and native code are not seen."""

import os
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from traceback import walk_stack
from typing import Any

from fedgen.clients.project.auditing import auditing, real_path
from fedgen.custom.origin import is_user_code
from fedgen.server.store.named_inputs import WatchedFiles

RUN_MODULE = "fedgen.server.run.start"
"""The frames beyond this module belong to the script that has started the run."""


@dataclass
class OpenedFiles:
    """Of the `watched` files, {resolved path: their names}, the names of those opened to `read` or to `write`."""

    watched: dict[Path, set[str]] = field(default_factory=dict)
    read: set[str] = field(default_factory=set)
    write: set[str] = field(default_factory=set)

    @classmethod
    def among(cls, files: WatchedFiles | None) -> OpenedFiles:
        opened = cls()
        for name, path in (files.paths if files else {}).items():
            opened.watched.setdefault(path.resolve(), set()).add(name)
        return opened

    def watching(self) -> AbstractContextManager[None]:
        """Collect the files that are opened in the meantime, in any thread."""
        return auditing(self._on_event)

    def _on_event(self, event: str, arguments: Sequence[Any]) -> None:
        if not self.watched or event not in ("open", "os.rename"):
            return
        with suppress(OSError, ValueError):  # a path that the call itself will refuse
            path = real_path(arguments[0] if event == "open" else arguments[1])
            if path in self.watched and _is_called_by_user():
                is_writing = event == "os.rename" or arguments[2] & (os.O_WRONLY | os.O_TRUNC)
                (self.write if is_writing else self.read).update(self.watched[path])


def _is_called_by_user() -> bool:
    """Return whether the run is within the user's code. fedgen reads the same files to hash them or to send them."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_globals.get("__name__") == RUN_MODULE:
            return False
        if is_user_code(frame.f_code.co_filename):
            return True
    return False
