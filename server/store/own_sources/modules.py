"""Finds the files of the user's own modules, and of those that they import, without running any of them."""

import ast
import sys
import warnings
from collections.abc import Iterable
from functools import lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from threading import Lock
from typing import Any

from fedgen.custom.analysis.variable_hashes import UserModules
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import is_user_code
from fedgen.files.shared.outages import is_file, read_bytes

_PARSING = Lock()
"""Held while a source is parsed, as `warnings.catch_warnings` is not thread-safe."""


class ProjectModules(UserModules):
    """The names of the user's modules, whether or not they have been imported."""

    def __contains__(self, name: Any) -> bool:
        if name in sys.modules:
            return super().__contains__(name)
        return name[:1].isidentifier() and file_of(name) is not None


def modules_of(names: Iterable[str]) -> dict[str, Path]:
    """Return {module: its file} of the user's own modules of these names, with their imports."""
    files_by_module: dict[str, Path] = {}
    waiting = [*names]
    seen = set[str]()
    while waiting:
        name = waiting.pop()
        if name in seen or not name:
            continue
        seen.add(name)
        waiting.append(name.rpartition(".")[0])  # the package is imported too
        file = file_of(name)
        if file is None:
            continue
        files_by_module[name] = file
        if file.suffix == ".py":
            package = name if file.name == "__init__.py" else name.rpartition(".")[0]
            waiting += imports_in(read_bytes(file), package)
    return files_by_module


def file_of(name: str) -> Path | None:
    """Return the file of one of the user's own modules, and None for any other name."""
    top = name.partition(".")[0]
    if top in sys.stdlib_module_names or top == "fedgen":
        return None
    home = _origin(top)
    if home is None or not is_user_code(home):
        return None
    file = _origin(name)
    return Path(file) if file is not None and is_user_code(file) and is_file(file) else None


def _origin(name: str) -> str | None:
    """Return the file of a module, or the first folder of a package without a file. No package is executed."""
    try:
        spec = _spec_of(name)
    except Exception:  # a failing finder; reported when the module is imported
        raise_if_bug()
        return None
    if spec is None:
        return None
    return spec.origin if spec.has_location else next(iter(spec.submodule_search_locations or ()), None)


def _spec_of(name: str) -> ModuleSpec | None:
    """Do what `find_spec` does, but without importing the packages around the module."""
    package, _, last = name.rpartition(".")
    if not package or name in sys.modules or package in sys.modules:
        return find_spec(name)
    parent = _spec_of(package)
    folders = list(parent.submodule_search_locations or ()) if parent else []
    spec = PathFinder.find_spec(last, folders)  # by its last name, as a namespace package would look up its parent
    if spec is not None and not spec.has_location:
        spec.submodule_search_locations = [str(Path(folder, last)) for folder in folders]
    return spec


@lru_cache(maxsize=256)
def imports_in(source: str | bytes, package: str) -> tuple[str, ...]:
    """Return the names that a module imports anywhere in its code; some are members of modules, not modules."""
    names: list[str] = []
    for node in ast.walk(parse_source(source)):
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            try:
                origin = resolve_name("." * node.level + (node.module or ""), package)
            except ImportError:
                continue
            names += [origin, *(f"{origin}.{alias.name}" for alias in node.names)]
    return tuple(names)


def parse_source(source: str | bytes) -> ast.Module:
    """Parse a module. One that is no valid Python counts as empty, as its import reports that."""
    try:
        with _PARSING, warnings.catch_warnings(action="ignore"):  # its import has shown them
            return ast.parse(source)
    except SyntaxError, ValueError:
        return ast.Module(body=[], type_ignores=[])
