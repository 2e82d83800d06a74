"""The paths that modules had up to version 0.5, which pickles, users' scripts and stored hashes still contain.

`moved_modules.json` maps each old path to the current one. When a module of a released version moves, add it there, or
change its entry. An old path must never become that of another module.
"""

from __future__ import annotations

import json
from pkgutil import get_data

CURRENT_PATHS: dict[str, str] = json.loads(get_data("fedgen", "moved_modules.json") or b"")

_OLD_PATHS = {current: old for old, current in CURRENT_PATHS.items()}


def stable_path(module: str) -> str:
    """Return the path under which a module is hashed and stored, which does not change when the module moves.

    >>> stable_path("fedgen.network.topology.ring_and_lattices"), stable_path("torch.nn")
    ('fedgen.topology.lattices', 'torch.nn')
    """
    return _OLD_PATHS.get(module, module)
