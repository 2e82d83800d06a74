"""The user's imported modules, and the sources from which they were imported."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from fedgen.clients.project.imports import SnapshotLoader, has_other_code
from fedgen.custom.origin import is_user_code
from fedgen.files.shared.outages import with_retries


def user_module_files() -> Iterator[tuple[str, Path]]:
    """Yield the imported modules that are neither installed nor part of fedgen, dependencies first."""
    for name, module in sys.modules.copy().items():  # another thread may import meanwhile
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or name in ("__main__", "__mp_main__") or name.partition(".")[0] == "fedgen":
            continue
        if file.endswith(".py") and is_user_code(file) and os.path.isfile(file):
            yield name, Path(os.path.abspath(file))


_FIRST_READ: dict[str, tuple[object, bytes]] = {}
"""The spec of each module, which a reload replaces, and its source when a run first saw it."""


def source_of(name: str, path: Path) -> bytes:
    """Return the source of an imported module as it was first read, as the file may have been edited since."""
    module: ModuleType = sys.modules[name]
    spec = vars(module).get("__spec__") or module
    if isinstance(loader := vars(module).get("__loader__"), SnapshotLoader):
        return loader.source
    current = with_retries(path.read_bytes)
    first_spec, first = _FIRST_READ.get(name, (None, current))
    was_updated = first != current and has_other_code(module, first) and not has_other_code(module, current)
    if first_spec is not spec or was_updated:  # by importlib.reload, or in place by IPython's %autoreload
        _FIRST_READ[name] = spec, current
    return _FIRST_READ[name][1]
