"""Intercepts what the user's code does to files, with an audit hook and with wrappers around functions."""

import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, wraps
from importlib import import_module
from pathlib import Path
from traceback import walk_stack
from typing import Any

from fedgen.clients.project.files import driver_path, take_written_files
from fedgen.custom.origin import is_user_code

Listener = Callable[[str, Sequence[Any]], None]
"""Gets the name and the arguments of an audit event, and may raise an exception to prevent it."""

COMMANDS = ("os.system", "subprocess.Popen")
FILE_CHANGES = ("os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.truncate", "shutil.rmtree")
CONNECTIONS = ("socket.connect", "socket.getaddrinfo", "socket.sendto")
OTHER_EFFECTS = ("builtins.breakpoint", "builtins.input", "os.kill", "os.killpg", "os.link", "os.symlink")
EVENTS = frozenset({"open", *COMMANDS, *FILE_CHANGES, *CONNECTIONS, *OTHER_EFFECTS})

SAVERS = {"torch.save": (1, "f"), "safetensors.torch.save_file": (1, "filename"), "numpy.savetxt": (0, "fname")}
"""Functions that write without the built-in `open` -> the position and the name of their path argument."""

CACHE_NAMES = (".cache", ".nv", ".triton")
CACHE_VARIABLES = ("FEDGEN_CACHE_DIR", "HF_HOME", "TORCH_HOME", "TORCHINDUCTOR_CACHE_DIR", "XDG_CACHE_HOME")

OWN_CACHE = re.compile(r"cache(s|_?dir)?_*/|/joblib/|[./]cache(\.\w+|-\w+\.arrow)?$", re.IGNORECASE)
"""Finds the names that programs give to the caches within a project."""

_listeners: list[Listener] = []


def _on_event(event: str, arguments: Sequence[Any]) -> None:
    if _listeners and event in EVENTS:
        for listener in _listeners:
            listener(event, arguments)


@cache
def _add_hook() -> None:
    sys.addaudithook(_on_event)  # a hook cannot be removed


@contextmanager
def auditing(listener: Listener) -> Iterator[None]:
    """Pass the `EVENTS` of all threads to a listener."""
    _add_hook()
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


@contextmanager
def intercepting(name: str, handler: Callable[..., Any]) -> Iterator[None]:
    """Turn the calls of a function, such as "os.mkdir", into handler(function, *arguments, **keywords)."""
    module_name, _, attribute = name.rpartition(".")
    module = import_module(module_name)
    original = getattr(module, attribute)
    is_active = True

    @wraps(original)
    def wrapper(*arguments: Any, **keywords: Any) -> Any:
        if is_active:  # `from os import mkdir` keeps this wrapper for longer
            return handler(original, *arguments, **keywords)
        return original(*arguments, **keywords)

    setattr(module, attribute, wrapper)
    try:
        yield
    finally:
        is_active = False
        if getattr(module, attribute) is wrapper:
            setattr(module, attribute, original)


def saved_path(saver: str, arguments: Sequence[Any], keywords: dict[str, Any]) -> Path | None:
    """Return the file that a call of one of the `SAVERS` writes, unless it was given a stream."""
    position, name = SAVERS[saver]
    return real_path(arguments[position] if position < len(arguments) else keywords.get(name))


def real_path(name: object) -> Path | None:
    """Resolve the name of a file. Return None for a descriptor or a stream."""
    if isinstance(name, str | bytes | os.PathLike):
        return Path(os.path.realpath(os.fsdecode(name)))
    return None


def cache_folders() -> list[Path]:
    """Return the libraries' caches. A folder that holds the project, as after TORCH_HOME=".", is none."""
    names = [os.path.expanduser(f"~/{name}") for name in CACHE_NAMES]
    names += [os.environ[variable] for variable in CACHE_VARIABLES if os.environ.get(variable)]
    folders = [Path(os.path.realpath(name)) for name in names]
    with suppress(FileNotFoundError):  # the working directory has been deleted
        return [folder for folder in folders if not driver_path(Path.cwd()).is_relative_to(driver_path(folder))]
    return folders


def is_cache(path: Path) -> bool:
    """Return whether a resolved path belongs to a library's cache or lock, and so holds no work of the user."""
    return path.suffix == ".lock" or "__pycache__" in path.parts or any(map(path.is_relative_to, cache_folders()))


def take_lost_files() -> list[Path]:
    """Return the driver's names of the files, other than caches, that were written in the copy since the last call."""
    written = [driver_path(path) for path in take_written_files() if not is_cache(path)]
    return [path for path in written if not OWN_CACHE.search(f"/{os.path.relpath(path, driver_path(os.getcwd()))}")]


def file_being_imported() -> str:
    """Return the file of the innermost module that this thread is importing, or ""."""
    for frame, _ in walk_stack(sys._getframe()):
        is_called_by_import = frame.f_back is not None and "importlib" in frame.f_back.f_code.co_filename
        if frame.f_code.co_name == "<module>" and is_called_by_import:
            return frame.f_code.co_filename
    return ""


def current_user_line() -> str:
    """Name the innermost line of the user's code that this thread executes, as in "/lab/train.py:4"."""
    for frame, line in walk_stack(sys._getframe()):
        if is_user_code(frame.f_code.co_filename):
            return f"{driver_path(frame.f_code.co_filename)}:{line}"
    return "your code"
