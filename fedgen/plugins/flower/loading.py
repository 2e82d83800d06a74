"""Imports the components of a Flower app, and inspects their source."""

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from importlib.machinery import PathFinder
from importlib.metadata import version
from pathlib import Path
from typing import Any

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from fedgen import registry
from fedgen.custom.origin import is_user_code
from fedgen.custom.tracebacks import place_of
from fedgen.errors import SettingError
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.plugins.flower import private

_imported: set[str] = set()
"""The modules of the app that was imported last."""


def load_component(setting: str, path: str, server: bool = False) -> Any:
    """Import a ClientApp or ServerApp. Raises SettingError, which names a missing dependency."""
    module, _, attributes = path.partition(":")
    first, *inner = attributes.split(".")
    try:
        app = registry.import_object(setting, f"{module}:{first}")
    except SettingError as error:
        cause = error.__cause__
        missing = cause.name.partition(".")[0] if isinstance(cause, ImportError) and cause.name else ""
        if missing == "flwr":
            raise SettingError(f"{error}, which was written for another version than flwr {version('flwr')}") from cause
        if not isinstance(cause, ModuleNotFoundError) or missing in sys.modules or not place_of(cause):
            raise
        raise SettingError(
            f"{setting} {path!r} needs {missing!r}, which is not installed ({place_of(cause)}); install the app's "
            "dependencies, except flwr[simulation], torch and torchvision"
        ) from cause
    for name in inner:
        app = getattr(app, name, None)
    if not isinstance(app, ServerApp if server else ClientApp):
        raise SettingError(
            f"{setting} {path!r} is not a flwr.{'serverapp.ServerApp' if server else 'clientapp.ClientApp'}"
        )
    return app


@contextmanager
def importing(path: str, seed: int, afresh: bool) -> Iterator[None]:
    """Import from the app's folder first, with seeded generators; also from its src/, if that has the module of `path`.

    afresh: forget the modules of the last app, whose globals may cache the data partitions of another run.
    """
    private.install_hooks()
    if afresh:  # with the submodules that its functions have imported since
        for name in [name for name in sys.modules.copy() if {name, name.partition(".")[0]} & _imported]:
            del sys.modules[name]
        _imported.clear()
    for folder in registry.search_folders()[:1]:
        sources, top = [*map(str, Path(folder).glob("src"))], re.split("[.:]", path)[0]
        is_in_src = top != "src" and PathFinder.find_spec(top, sources)
        first = [folder, *(sources if is_in_src else ())]
        sys.path[:] = dict.fromkeys([*first, *sys.path, *(sources if top != "src" else ())])
    before = set(sys.modules)
    try:
        with own_global_generators():
            seed_global_generators(seed)
            yield
    finally:
        _imported.update(name for name in _own_modules() if name not in before)


def _own_modules() -> Iterator[str]:
    """Yield the imported modules that are in the folders of the user's code."""
    folders = registry.search_folders()
    for name, module in sys.modules.copy().items():
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and file.startswith(folders) and is_user_code(file):
            yield name


def unmentioned_keys(keys: Iterable[str], path: str) -> list[str]:
    """Return the config keys that the user's imported code does not mention outside a ServerApp's main function."""
    module = path.partition(":")[0]
    if module not in sys.modules:  # the app is given as an object, whose code may be anywhere
        return []
    words: set[object] = set()
    nodes: list[ast.AST] = []
    for name in {module, *_own_modules()}:
        with suppress(OSError, TypeError):  # no source
            nodes.append(ast.parse(inspect.getsource(sys.modules[name])))
    if not nodes:
        return []
    while nodes:
        node = nodes.pop()
        words.add(node.value if isinstance(node, ast.Constant) else getattr(node, "attr", None))
        if not any(ast.unparse(each).endswith(".main()") for each in getattr(node, "decorator_list", ())):
            nodes += ast.iter_child_nodes(node)
    return [key for key in keys if not words & {key, (last := key.rpartition(".")[2]), last.replace("-", "_")}]
