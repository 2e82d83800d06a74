"""The paths that modules had up to version 0.5, which pickles, stored settings and stored hashes still contain.

`stable_paths.json` maps each old path to the current one. When a module of a released version moves, add it there,
or change its entry. An old path must never become that of another module.
"""

import json
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pkgutil import get_data
from types import ModuleType

CURRENT_PATHS: dict[str, str] = json.loads(get_data("fedgen.custom", "stable_paths.json") or b"")

_OLD_PATHS = {current: old for old, current in CURRENT_PATHS.items()}


def stable_path(module: str) -> str:
    """Return the path under which a module is hashed and stored, which does not change when the module moves.

    >>> stable_path("fedgen.network.topology.ring_and_lattices"), stable_path("torch.nn")
    ('fedgen.topology.lattices', 'torch.nn')
    """
    return _OLD_PATHS.get(module, module)


class StoredPathFinder(MetaPathFinder):
    """Imports a module by its stored path. It precedes Python's finders, which take a leftover folder for a package."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        current = CURRENT_PATHS.get(fullname)
        # A module that has become a package of the same name is found by Python itself.
        if current is None or current.startswith(f"{fullname}."):
            return None
        return ModuleSpec(fullname, _AliasLoader(current))


class _AliasLoader(Loader):
    def __init__(self, current: str) -> None:
        self.current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self.current)
