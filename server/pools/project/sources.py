"""The user's imported modules, and the sources from which they were imported."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from fedgen.clients.project.imports import SnapshotLoader, has_other_code
from fedgen.custom.origin import is_library_file, is_user_code
from fedgen.files.shared.outages import with_retries

_LIBRARY_SUBMODULES: dict[str, object] = {}
"""The modules that were found within libraries. There are thousands, and only their packages are examined again."""

_LIBRARIES: dict[str, object] = {}
"""The file that each of those packages had."""


def user_module_files() -> Iterator[tuple[str, Path]]:
    """Yield the imported modules that are neither installed nor part of fedgen, dependencies first."""
    modules = sys.modules.copy()  # another thread may import meanwhile
    if any(_file_of(modules.get(name)) != file for name, file in _LIBRARIES.copy().items()):
        _LIBRARY_SUBMODULES.clear()  # a library was reloaded from another place, such as the user's clone
        _LIBRARIES.clear()
    for name, module in modules.items():
        if _LIBRARY_SUBMODULES.get(name) is module or (file := _file_of(module)) is None:
            continue
        package = name.partition(".")[0]
        if package != name and (package == "fedgen" or is_library_file(file)):
            _LIBRARIES.setdefault(package, _file_of(modules.get(package)))
            _LIBRARY_SUBMODULES[name] = module
        elif name not in ("__main__", "__mp_main__", "fedgen") and _is_user_source(file):
            yield name, Path(os.path.abspath(file))


def _file_of(module: object) -> str | None:
    file = getattr(module, "__dict__", {}).get("__file__")
    return file if isinstance(file, str) else None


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
