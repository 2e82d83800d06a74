"""Makes one file operation below a folder fail, as a network file system does in an outage."""

import builtins
import io
import os
import sys
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from traceback import walk_stack
from unittest.mock import patch

from fedgen.files import tensor_reading
from fedgen.files.shared import outages

ON_PATHS = ("stat", "listdir", "scandir", "open", "replace", "rename", "unlink", "mkdir", "rmdir", "truncate", "utime")
ON_FILES = ("read", "readinto", "readlines", "write", "writelines", "truncate", "close")


class Faults:
    """Lists the `operations` below `home`. That of this `number` fails, and if the error `lasts`, so do its repeats.

    Without a number, `callers` has the innermost lines of fedgen that have led to each operation.
    """

    def __init__(self, home, number=None, error=0, lasts=False):
        self.home, self.number, self.error, self.lasts = str(home), number, error, lasts
        self.operations, self.callers = [], []

    @property
    def failed(self):
        return self.operations[self.number] if self.number is not None and self.number < len(self.operations) else None

    def note(self, name, path):
        path = os.path.abspath(path) if isinstance(path, str | Path) else ""
        if not path.startswith(self.home):
            return
        operation = name, path.rsplit(".", 2)[0] if path.endswith(".tmp") else path
        self.operations.append(operation)
        if self.number is None:
            frames = ((frame.f_globals["__name__"], line) for frame, line in walk_stack(sys._getframe()))
            own = (each for each in frames if each[0].startswith("fedgen.") and each[0] != outages.__name__)
            self.callers.append((name, *islice(own, 3)))
        if len(self.operations) - 1 == self.number or (self.lasts and operation == self.failed):
            raise OSError(self.error, os.strerror(self.error), path)

    def before(self, name, function, path_of=lambda path: path):
        def call(path=".", *arguments, **options):
            self.note(name, path_of(path))
            return function(path, *arguments, **options)

        return call

    def open(self, path, *arguments, real_open=io.open, **options):
        self.note("open", path)
        file = real_open(path, *arguments, **options)
        return _File(file, path, self) if isinstance(path, str | Path) and str(path).startswith(self.home) else file

    def safe_open(self, path, *arguments, real_open=tensor_reading.safe_open):
        try:
            self.note("safe_open", path)
        except OSError:
            raise FileNotFoundError(f"No such file or directory: {path}") from None  # whatever the cause
        return real_open(path, *arguments)

    @contextmanager
    def active(self):
        replacements = {f"os.{name}": self.before(name, getattr(os, name)) for name in ON_PATHS}
        replacements["os.fsync"] = self.before("fsync", os.fsync, lambda file: os.readlink(f"/proc/self/fd/{file}"))
        # These hide every error.
        for name, function in {"exists": os.path.exists, "is_file": os.path.isfile, "is_dir": os.path.isdir}.items():
            replacements[f"pathlib.Path.{name}"] = lambda path, function=function: function(path)
        with ExitStack() as stack:
            for name, replacement in replacements.items():
                stack.enter_context(patch(name, replacement))
            for module in (io, builtins):
                stack.enter_context(patch.object(module, "open", self.open))
            stack.enter_context(patch.object(tensor_reading, "safe_open", self.safe_open))
            stack.enter_context(patch.object(outages, "PAUSES_S", (0, 0, 0)))
            yield self


class _File:
    def __init__(self, file, path, faults):
        self._file, self._path, self._faults = file, path, faults

    def __getattr__(self, name):
        member = getattr(self._file, name)
        if name not in ON_FILES:
            return member

        def call(*arguments):
            if name == "close":  # which releases the file even if it fails
                member()
            self._faults.note(name, self._path)
            return member(*arguments)

        return call

    def __iter__(self):
        return iter(self.readlines())

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()
