"""Helpers for custom code: naming it by import path, checking what it returns, and describing its errors."""

from __future__ import annotations

import os
import sys
import sysconfig
from functools import cache
from importlib.metadata import PathDistribution
from pathlib import Path
from traceback import walk_tb
from types import FunctionType
from typing import Any, TypeVar

from fedgen.errors import FedgenError


def notebook() -> Any | None:
    """Return a notebook's IPython shell, or None in scripts, terminals and forked processes."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    session = getattr(getattr(shell, "kernel", None), "session", None)
    return shell if getattr(session, "pid", None) == os.getpid() else None


def cell_of(file: str) -> str:
    """Return the notebook cell behind a file name, such as "Cell In[5]", or ""."""
    shell = notebook()
    words = None if shell is None else shell.compile.format_code_name(file)
    return " ".join(words) if words else ""


T = TypeVar("T")

HOME = Path(__file__).parents[1]
PLACE = "fedgen_place"
"""Attribute that carries file and line of an exception across processes, where tracebacks are lost."""


def is_user_code(file: str) -> bool:
    """Return whether a file is user code, rather than fedgen, the standard library or an installed package."""
    path = Path(file)
    if file.startswith("<") or {"site-packages", "dist-packages"} & set(path.parts):
        return False
    if any(path.is_relative_to(root) for root in _library_roots()):
        return False
    tops = (each for each in (path, *path.parents) if str(each.parent) in sys.path)
    return not any(top.name in _installed_in(top.parent) for top in tops)


@cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Return the top-level names that pip has installed into a folder, as with --target."""
    records = folder.glob("*.dist-info")
    return frozenset(file.parts[0] for record in records for file in PathDistribution(record).files or ())


@cache
def _library_roots() -> tuple[Path, ...]:
    python = {sysconfig.get_path(name) for name in ("stdlib", "platstdlib")}
    layers = [(HOME / layer).resolve() for layer in ("clients", "server")]
    return (*map(Path, python), HOME, HOME.resolve(), *layers)


CONTRACTS = "fedgen.contracts"
"""The package from which components import their result types."""


def check_return_type(value: object, kind: type[T], part: object, function: str) -> T:
    """Return the value, or raise a FedgenError that names the component and the function."""
    if not isinstance(value, kind):
        home = CONTRACTS if kind.__module__.startswith(CONTRACTS) else kind.__module__
        raise FedgenError(
            f"{type(part).__name__}.{function} must return {home}.{kind.__name__}; it returned "
            f"{type(value).__name__}".replace("builtins.", "")
        )
    return value


def format_exception(error: BaseException) -> str:
    """Format an error with its location in user code: ``my_model.py:12: ValueError: no weights``."""
    place = place_of(error)
    return f"{place}: {type(error).__name__}: {error}" if place else f"{type(error).__name__}: {error}"


def place_of(error: BaseException) -> str:
    """Return the file or cell and the line of the innermost frame in user code, or ""."""
    place = _place(error)
    return f"{cell_of(place[0]) or Path(place[0]).name}:{place[1]}" if place else ""


def _place(error: BaseException) -> tuple[str, int] | None:
    places = [(frame.f_code.co_filename, line) for frame, line in walk_tb(error.__traceback__)]
    if isinstance(error, SyntaxError) and error.filename:
        places.append((error.filename, error.lineno or 0))
    places = [(file, line) for file, line in places if is_user_code(file)]
    return places[-1] if places else getattr(error, PLACE, None)


def keep_place(error: Exception) -> None:
    """Store the location on the exception, which loses its traceback between processes."""
    if place := _place(error):
        setattr(error, PLACE, place)


def is_importable(part: type | FunctionType) -> bool:
    """Return whether a class or function is found under its own name at the top of its module."""
    return getattr(sys.modules.get(part.__module__), part.__qualname__, None) is part
