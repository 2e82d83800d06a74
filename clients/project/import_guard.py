"""Keeps the import of a user's module in another process from harming the user's files.

The driver has usually imported the module already, and has since written results where the import clears a folder or
begins a log. Files of the private copy, and those that the import itself creates, need no protection.
"""

import filecmp
import glob
import io
import logging
import os
import re
import shlex
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from fedgen.clients.project import auditing
from fedgen.clients.project.auditing import intercepting, real_path
from fedgen.clients.project.files import is_in_copy
from fedgen.custom.origin import is_user_code
from fedgen.errors import FedgenError

OPENERS = ("builtins.open", "io.open", "tarfile.bltn_open")
DELETERS = (
    "os.remove",
    "os.unlink",
    "os.rename",
    "os.replace",
    "os.rmdir",
    "os.truncate",
    "os.system",
    "shutil.rmtree",
)

REDIRECTION = re.compile(r"(?<!>)>\s*([^\s;&|>]+)")
SHELL_STEP = re.compile(rf"(?:^|[\s;&|(/])(cd|rm|mv|find)\s+([^;&|>\n]+)|{REDIRECTION.pattern}")
"""Finds these programs with their operands, and the targets of `>`, in a shell command."""


class _Harm(BaseException):
    """Skips a deletion, or else stops the import. It passes `ignore_errors=True` and `except Exception`."""


class ImportGuard:
    """Watches one import, including those that it causes.

    Args:
        folders: The user's folders, in which the driver's import has already appended to its logs.
    """

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = [folder.resolve() for folder in folders]
        self._created: set[Path] = set()
        self._diverted: list[tuple[Any, Path]] = []
        self._is_diverting = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Skip what would destroy a file of the user in the block, or raise FedgenError before it if that fails."""
        handlers: dict[str, Callable[..., Any]] = dict.fromkeys(OPENERS, self._open)
        handlers |= {name: partial(self._save, name) for name in auditing.SAVERS}
        handlers["os.mkdir"] = _make_folder
        handlers |= dict.fromkeys(DELETERS, _skip_if_harmful)
        try:
            with ExitStack() as stack:
                for name, handler in handlers.items():
                    stack.enter_context(intercepting(name, handler))
                stack.enter_context(intercepting("os.system", self._run_command))
                stack.enter_context(auditing.auditing(self._check_event))
                yield
        except _Harm as harm:
            raise FedgenError(str(harm)) from None
        finally:
            self._reconnect_logs()

    def _is_protected(self, path: Path) -> bool:
        is_new = not self._created.isdisjoint([path, *path.parents])
        return os.path.isfile(path) and not (is_new or is_in_copy(path) or auditing.is_cache(path))

    def _is_in_project(self, path: Path) -> bool:
        return any(map(path.is_relative_to, self._folders)) and not auditing.is_cache(path)

    def _check_event(self, event: str, arguments: Sequence[Any]) -> None:
        is_reading = event == "open" and not arguments[2] & (os.O_CREAT | os.O_TRUNC)
        if is_reading or self._is_diverting or not _is_importing_user_code():
            return
        for path in _paths_destroyed_by(event, arguments):
            if lost := next(filter(self._is_protected, _files_below(path)), None):
                raise _Harm(
                    f"{auditing.current_user_line()} would delete or overwrite {lost} when another process imports it; "
                    'move that line into a function that your script calls, or under if __name__ == "__main__"'
                )
        self._created.update(path for path in _paths_written_by(event, arguments) if not os.path.exists(path))

    def _open(self, open_file: Callable[..., Any], /, file: Any, mode: str = "r", *others: Any, **options: Any) -> Any:
        """Open a scratch file in place of an existing one that the import would write."""
        path = None if "r" in mode else real_path(file)
        if path is None or not self._is_protected(path) or not _is_importing_user_code():
            return open_file(file, mode, *others, **options)
        was_diverted = any(path == earlier for _, earlier in self._diverted)
        if "a" in mode and ("+" in mode or not (was_diverted or self._is_in_project(path))):
            return open_file(file, mode, *others, **options)
        self._is_diverting = True
        try:
            stream = open_file(file, mode, *others, **{**options, "opener": _open_scratch_file})
        finally:
            self._is_diverting = False
        self._diverted.append((stream, path))
        return stream

    def _save(self, name: str, save: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> None:
        path = auditing.saved_path(name, arguments, keywords)
        if path is None or not self._is_protected(path):
            if path is not None and not path.exists():
                self._created.add(path)
            save(*arguments, **keywords)

    def _run_command(self, system: Callable[[str], int], /, command: str | bytes) -> int:
        """Discard the output that a command such as "pip freeze > versions.txt" would write over an existing file."""

        def divert(redirection: re.Match[str]) -> str:
            targets = (Path(name).resolve() for name in _expand(redirection[1], ""))
            is_harmful = any(map(self._is_protected, targets)) and _is_importing_user_code()
            return f"> {os.devnull}" if is_harmful else redirection[0]

        return system(REDIRECTION.sub(divert, os.fsdecode(command)))

    def _reconnect_logs(self) -> None:
        """Let the diverted text files that are still open append to the real ones from now on."""
        for reference in vars(logging)["_handlerList"]:  # with delay=True, a handler opens its file after the import
            if isinstance(handler := reference(), logging.FileHandler):
                handler.mode = handler.mode.replace("w", "a")
        for stream, path in self._diverted:
            with suppress(OSError, ValueError):  # it is closed, or this machine cannot write it
                stream.flush()
                if isinstance(stream, io.TextIOBase) or "a" in stream.mode:
                    with path.open("a+b") as log:
                        os.dup2(log.fileno(), stream.fileno(), inheritable=False)


def _is_importing_user_code() -> bool:
    file = auditing.file_being_imported()
    return bool(file) and is_user_code(file)


def _open_scratch_file(name: object, flags: int) -> int:
    descriptor, scratch = tempfile.mkstemp()
    os.unlink(scratch)
    return descriptor


def _make_folder(make: Callable[..., None], /, path: Any, *others: Any, **options: Any) -> None:
    """Accept a folder that exists, as the driver's import has created it."""
    try:
        make(path, *others, **options)
    except FileExistsError:
        if not (os.path.isdir(path) and _is_importing_user_code()):
            raise


def _skip_if_harmful(delete: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    with suppress(_Harm):
        return delete(*arguments, **keywords)
    return 0  # the exit code for `os.system`


def _paths_destroyed_by(event: str, arguments: Sequence[Any]) -> list[Path]:
    """Return the files and folders that an audit event deletes, empties, moves or replaces."""
    names: list[Any] = []
    match event, arguments:
        case "open", (name, _, flags) if flags & os.O_TRUNC and os.path.isfile(name):
            names = [name]
        case ("os.truncate" | "shutil.rmtree", (name, *_)) | ("os.rmdir", (name, -1)):
            names = [name]
        case "os.remove", (name, -1) if not os.path.islink(name):  # `rmtree` passes its folder's descriptor instead
            names = [name]
        case "os.rename", (source, target, *_):
            names = [source] if _are_equal_files(source, target) else [source, target]
            names = [name for name in names if not os.path.islink(name)]
        case "os.system" | "subprocess.Popen", _:
            names = _operands_of(*_command_of(event, arguments))
    return list(filter(None, map(real_path, names)))


def _paths_written_by(event: str, arguments: Sequence[Any]) -> Iterator[Path]:
    """Yield the files and folders that an audit event may create. For a command, these are all of its words."""
    names = {"open": arguments[:1], "os.mkdir": arguments[:1], "os.rename": arguments[1:2]}.get(event, ())
    if event in auditing.COMMANDS:
        command, folder = _command_of(event, arguments)
        names = [os.path.join(folder, word) for word in re.findall(r"[\w./-]+", command)]
    return filter(None, map(real_path, names))


def _command_of(event: str, arguments: Sequence[Any]) -> tuple[str, str]:
    """Return the shell command of an audit event, and the folder in which it runs."""
    if event == "os.system":
        return os.fsdecode(arguments[0]), ""
    words = [os.fsdecode(word) for word in arguments[1]]
    return words[-1] if "-c" in words else shlex.join(words), os.fsdecode(arguments[2] or "")


def _are_equal_files(first: Any, second: Any) -> bool:
    return os.path.isfile(first) and os.path.isfile(second) and filecmp.cmp(first, second, shallow=False)


def _operands_of(command: str, folder: str) -> list[str]:
    """Return the files and folders that a shell command may destroy."""
    names = []
    for program, operands, target in SHELL_STEP.findall(command):
        matches = _expand(operands or target, folder)
        if program == "cd":
            folder = matches[0] if matches else folder
        elif program != "find":
            names += matches
        elif re.search(r"-delete|(-exec|xargs) +rm", command):
            pattern = re.search(r"-name +(\S+)", operands)
            for top in _expand(operands.partition(" -")[0], folder):
                names += _expand(f"**/{pattern[1]}", top) if pattern else [top]
    return names


def _expand(operands: str, folder: str) -> list[str]:
    """Return the existing paths that a shell would find for these words."""
    names = []
    with suppress(ValueError):  # unbalanced quotes
        for word in shlex.split(operands):
            names += glob.glob(os.path.join(folder, os.path.expanduser(os.path.expandvars(word))), recursive=True)
    return names


def _files_below(path: Path) -> Iterator[Path]:
    yield path
    for folder, _, names in os.walk(path):
        yield from (Path(folder, name) for name in names)
