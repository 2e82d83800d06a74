"""Distinguishes the errors of a machine, such as a missing package or file, from those of a client."""

from collections.abc import Callable, Container

from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError

INSTALL = "install it on that machine or put it beside the experiment file"


class MachineFault(FedgenError):
    """This machine cannot do work that another one may. `file` is the path that it cannot read, if that is why."""

    def __init__(self, reason: str, file: str = "") -> None:
        super().__init__(reason)
        self.file = file


_absent_files: Container[str] | None = None
_driver_path: Callable[[str], str] = str


def blame_machine_for_files(absent: Container[str], driver_path: Callable[[str], str]) -> None:
    """Treat unreadable files as faults of this machine, except for the `absent` ones, which the coordinator lacks.

    `driver_path` gives the coordinator's name of a file, which differs if this machine has a copy of the project.
    """
    global _absent_files, _driver_path
    _absent_files = absent
    _driver_path = driver_path


def check_machine(error: BaseException) -> None:
    """Raise MachineFault if the error, or its cause, shows that this machine lacks a package or a file."""
    for cause in (error, error.__cause__ or error):
        if isinstance(cause, MachineFault):
            raise cause
        if isinstance(cause, ImportError):
            raise MachineFault(f"{format_exception(cause)}; {INSTALL}") from error
        file = _driver_path(str(cause.filename or "")) if isinstance(cause, OSError) else ""
        if file and _absent_files is not None and file not in _absent_files:
            raise MachineFault(format_exception(cause), file) from error
