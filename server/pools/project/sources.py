"""The user's imported modules, and the sources from which they were imported."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from fedgen.clients.project.imports import SnapshotLoader, has_other_code
from fedgen.custom.origin import is_library_file, is_user_code
from fedgen.files.shared.outages import with_retries

_LIBRARY_MODULES: dict[str, tuple[object, dict[str, object], str]] = {}
"""The modules of libraries, with their namespaces and files. There are thousands, so each is examined only once."""


def user_module_files() -> Iterator[tuple[str, Path]]:
    """Yield the imported modules that are neither installed nor part of fedgen, dependencies first."""
    for name, module in sys.modules.copy().items():  # another thread may import meanwhile
        if name in _LIBRARY_MODULES:
            known_module, namespace, known_file = _LIBRARY_MODULES[name]
            # A reload keeps the module, but may read it from another place, such as the user's clone.
            if known_module is module and "__file__" in namespace and namespace["__file__"] == known_file:
                continue
        namespace = getattr(module, "__dict__", {})
        if not isinstance(file := namespace.get("__file__"), str):
            continue
        if name.partition(".")[0] == "fedgen" or is_library_file(file):
            _LIBRARY_MODULES[name] = module, namespace, file
        elif name not in ("__main__", "__mp_main__") and _is_user_source(file):
            yield name, Path(os.path.abspath(file))


def _is_user_source(file: str) -> bool:
    return file.endswith(".py") and is_user_code(file) and os.path.isfile(file)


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
