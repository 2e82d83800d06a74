"""Panels that redraw in place: that of a command, which owns its terminal, and that of a script, which shares it."""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from traceback import walk_stack
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

Render = Callable[[], "RenderableType"]

OpenPanel = Callable[["Console", Render, bool], AbstractContextManager[object]]
"""open_panel(console, render, is_transient) shows a panel during a block. A transient one is erased afterwards."""

REFRESH_S = 0.25

ERASE_BELOW = "\x1b[J"
SAVE_CURSOR = "\x1b7"
RESTORE_CURSOR = "\x1b8"
LINE_DOWN = "\x1bD"
"""Unlike a newline, it keeps the column. It scrolls at the bottom of the screen."""

_WRITING = threading.RLock()
if hasattr(os, "register_at_fork"):  # a worker must not inherit a stream that is locked for drawing
    os.register_at_fork(before=_WRITING.acquire, after_in_parent=_WRITING.release, after_in_child=_WRITING.release)


def command_panel(console: Console, render: Render, is_transient: bool) -> AbstractContextManager[object]:
    """Open a panel above which other output is printed. A piped stream belongs to its reader, and is left alone."""
    from rich.live import Live

    return Live(
        render(),
        console=console,
        get_renderable=render,
        refresh_per_second=1 / REFRESH_S,
        transient=is_transient,
        redirect_stdout=sys.stdout.isatty(),
        redirect_stderr=sys.stderr.isatty(),
    )


class ScriptPanel:
    """A panel below the cursor, which stays where the script has left it.

    rich's `Live` replaces stdout, holds back unfinished lines such as a debugger's prompt, and erases what other
    processes print. This panel is instead erased before each write, and is not drawn while a debugger waits.
    """

    def __init__(self, console: Console, render: Render, is_transient: bool) -> None:
        self._console = console
        self._render = render
        self._is_transient = is_transient
        self._terminal = console.file
        self._write = self._terminal.write
        self._process = os.getpid()
        self._script_thread = threading.get_ident()
        self._is_drawn = False
        self._has_text_after_cursor = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._refresh, name="panel", daemon=True)
        self._exit_stack = ExitStack()

    def __enter__(self) -> None:
        self._draw()
        for stream in {sys.stdout, sys.stderr}:
            with suppress(AttributeError):  # a script may have replaced a stream by any object with `write`
                if stream.isatty():
                    self._exit_stack.enter_context(self._erasing_before_writes(stream))
        self._thread.start()

    def __exit__(self, *exception: object) -> None:
        self._closed.set()
        self._exit_stack.close()
        self._thread.join()
        self._erase()
        if not self._is_transient:
            self._console.print(self._render())

    @contextmanager
    def _erasing_before_writes(self, stream: TextIO) -> Iterator[None]:
        """Wrap the stream's `write`. A replaced stream would miss the logging handlers that hold the original."""
        original = stream.write

        def write(text: str) -> int:
            with _WRITING:
                if text and not self._closed.is_set():
                    self._erase()
                    self._has_text_after_cursor = text.endswith("\r")
                return original(text)

        stream.write = write  # type: ignore[method-assign]
        try:
            yield
        finally:
            if stream.write is write:  # otherwise a tracker has wrapped it in turn
                stream.write = original  # type: ignore[method-assign]

    def _refresh(self) -> None:
        with suppress(OSError):  # the terminal may be gone
            while not self._closed.wait(REFRESH_S):
                if not self._has_text_after_cursor and not self._is_in_debugger():
                    self._draw()

    def _is_in_debugger(self) -> bool:
        stack = walk_stack(sys._current_frames().get(self._script_thread))
        return any(frame.f_globals.get("__name__") in ("bdb", "pdb") for frame, _ in stack)

    def _draw(self) -> None:
        with self._console.capture() as capture:
            self._console.print(self._render())
        lines = capture.get().splitlines()[: max(1, self._console.height - 1)]
        make_room = f"{LINE_DOWN * len(lines)}\x1b[{len(lines)}A"
        panel = "".join(f"\r\n{line}" for line in lines)
        with _WRITING:
            self._send(f"{ERASE_BELOW}{make_room}{SAVE_CURSOR}{panel}{RESTORE_CURSOR}")
            self._is_drawn = True

    def _erase(self) -> None:
        if self._is_drawn or os.getpid() != self._process:  # a forked worker cannot know whether it is drawn
            self._is_drawn = False
            self._send(ERASE_BELOW)

    def _send(self, text: str) -> None:
        self._write(text)
        self._terminal.flush()
