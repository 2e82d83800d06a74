"""Imports the plotting libraries while a study waits for its runs."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

LIBRARIES = ("matplotlib.figure", "matplotlib.backends.backend_pdf", "scipy.special")
THREAD_NAME = "fedgen-preloading"


@contextmanager
def importing_in_background() -> Iterator[None]:
    """Import the libraries in a thread while the block runs."""
    threading.Thread(target=lambda: [import_module(name) for name in LIBRARIES], name=THREAD_NAME).start()
    try:
        yield
    finally:
        await_preloading()


def await_preloading() -> None:
    """Wait for the imports. A fork that is made during one would inherit its lock."""
    for thread in threading.enumerate():
        if thread.name == THREAD_NAME:
            thread.join()
