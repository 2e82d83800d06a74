"""Makes a process look like one on macOS to fedgen. Libraries such as torch and Ray still see the real system."""

import errno
import mmap
import multiprocessing
import os
import resource
import signal
import socket
import sys
import tempfile
from types import SimpleNamespace
from typing import Any

from fedgen.machine import linux

ATTRIBUTES = {
    os: (
        *("sched_getaffinity", "sched_setaffinity", "memfd_create", "posix_fadvise", "posix_fallocate", "pipe2"),
        *("pidfd_open", "fdatasync", "eventfd", "splice", "copy_file_range", "O_TMPFILE", "O_DIRECT"),
    ),
    signal: ("sigwaitinfo", "sigtimedwait", "pidfd_send_signal"),
    socket: ("SOCK_SEQPACKET", "SO_PEERCRED"),
    mmap: ("MAP_POPULATE", "MADV_HUGEPAGE"),
    resource: ("RUSAGE_THREAD", "prlimit"),
}
"""Module -> its attributes that macOS lacks or does not support."""

C_FUNCTIONS = ("prctl", "memfd_create", "mallopt", "malloc_trim", "madvise", "renameat2")
FOLDERS = ("/proc", "/sys/", "/dev/shm", "/dev/infiniband")


def remove_linux() -> None:
    """Remove Linux's calls and files, and `fork`, for the rest of this process's life."""
    linux.sys = SimpleNamespace(platform="darwin")
    multiprocessing.set_start_method("spawn")
    del os.fork
    tempfile._O_TMPFILE_WORKS = False  # set on import, from an attribute that is removed below
    for module, names in ATTRIBUTES.items():
        for name in names:
            vars(module).pop(name, None)
    sys.addaudithook(_refuse)


def _refuse(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(FOLDERS) and _fedgen_calls():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event == "ctypes.dlsym" and arguments[1] in C_FUNCTIONS and _fedgen_calls():
        raise AttributeError(f"symbol not found: {arguments[1]}")


def _fedgen_calls() -> bool:
    """Return whether the innermost caller outside the standard library is fedgen."""
    frame = sys._getframe(2)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in sys.stdlib_module_names:
            return package == "fedgen"
        frame = frame.f_back
    return False
