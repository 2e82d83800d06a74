"""Imports the user's modules from the sources of a snapshot, whatever the files on this machine hold by now."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from importlib import invalidate_caches
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

from fedgen.custom.analysis.bytecode import walk_code
from fedgen.custom.analysis.fingerprint import Hasher
from fedgen.custom.origin import is_user_code

SOURCES: dict[Path, bytes] = {}
"""The code of the installed snapshot, by its path in this process."""

ImportContext = Callable[[str], AbstractContextManager[None]]
"""Surrounds the import of the module with this name, unless another of the user's modules causes it."""

_IS_IMPORTING = ContextVar("is_importing", default=False)


class SnapshotLoader(SourceFileLoader):
    """Loads a module from the given source, and neither reads nor writes cached bytecode."""

    def __init__(self, name: str, path: Path) -> None:
        super().__init__(name, str(path))
        self.source = SOURCES[path] if path in SOURCES else path.read_bytes()

    def exec_module(self, module: ModuleType) -> None:
        if _IS_IMPORTING.get() or _MODULES.around_import is None:
            super().exec_module(module)
            return
        with _MODULES.around_import(self.name), _IS_IMPORTING.set(True):
            super().exec_module(module)

    def get_data(self, path: str) -> bytes:
        return self.source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self.source, self.path)


class _ModuleFinder(MetaPathFinder):
    """Finds the modules that the driver has `imported` before any others of their names."""

    def __init__(self) -> None:
        self.imported: dict[str, Path] = {}
        self.around_import: ImportContext | None = None

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        file = self.imported.get(name)
        if file is None and name not in sys.builtin_module_names:
            found = PathFinder.find_spec(name, path)
            file = Path(found.origin) if found and found.origin else None
        if file is None or not (file in SOURCES or self._is_guarded(file)):
            return None
        folders = [str(file.parent)] if file.name == "__init__.py" else None
        loader = SnapshotLoader(name, file)
        return spec_from_file_location(name, file, loader=loader, submodule_search_locations=folders)

    def _is_guarded(self, file: Path) -> bool:
        """Return whether this is a module of the user that did not travel, but that this machine has."""
        return bool(SOURCES and self.around_import) and file.suffix == ".py" and is_user_code(str(file))


class _PackageFinder(MetaPathFinder):
    """As a last resort, makes up the packages without an `__init__.py` that hold an imported module."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        is_package = any(module.startswith(f"{name}.") for module in _MODULES.imported)
        return ModuleSpec(name, None, is_package=True) if is_package else None


_MODULES, _PACKAGES = _ModuleFinder(), _PackageFinder()


def serve_modules(
    imported: Mapping[str, Path], sources: Mapping[Path, bytes], around_import: ImportContext | None
) -> bool:
    """Import from these sources from now on. Return whether modules of an earlier snapshot had to be unloaded."""
    loaders = {name: getattr(module, "__dict__", {}).get("__loader__") for name, module in sys.modules.copy().items()}
    served = {name: loader for name, loader in loaders.items() if isinstance(loader, SnapshotLoader)}
    is_outdated = any(
        sources.get(imported.get(name, Path(loader.path)), loader.source) != loader.source
        or imported.get(name, Path(loader.path)) != Path(loader.path)
        for name, loader in served.items()
    )
    for name in served if is_outdated else ():
        del sys.modules[name]
    SOURCES.clear()
    SOURCES.update(sources)
    _MODULES.imported = dict(imported)
    _MODULES.around_import = around_import
    if sources and _MODULES not in sys.meta_path:
        sys.meta_path[:] = [_MODULES, *sys.meta_path, _PACKAGES]
    invalidate_caches()
    return is_outdated


def import_folder_of(name: str, path: Path) -> Path:
    """Return the folder in which a module was found: the parent of its outermost package."""
    depth = name.count(".") + (path.name == "__init__.py")
    return path.parents[min(depth, len(path.parents) - 1)]


def has_plain_loader(module: ModuleType) -> bool:
    """Return whether a module's code is that of its source. An import hook, such as pytest's, may rewrite it."""
    return type(vars(module).get("__loader__")) in (SourceFileLoader, SnapshotLoader)


def has_other_code(module: ModuleType, source: bytes) -> bool:
    """Return whether a loaded module has functions that this source defines otherwise."""
    if not has_plain_loader(module):
        return False
    loader: SourceFileLoader = vars(module)["__loader__"]
    if isinstance(loader, SnapshotLoader):
        return loader.source != source
    try:
        compiled = compile(source, loader.path, "exec", dont_inherit=True)
    except SyntaxError, ValueError:
        return True
    hasher = Hasher(in_data=False)
    defined = {hasher.digest(code) for code in walk_code(compiled)}
    names = {code.co_qualname for code in walk_code(compiled)}  # a reload leaves deleted functions in the module
    loaded = (code for code in _loaded_code(module) if code.co_filename == loader.path and code.co_qualname in names)
    return any(hasher.digest(code) not in defined for code in loaded)


def _loaded_code(module: ModuleType) -> Iterator[CodeType]:
    values = [*vars(module).values()]
    classes = [value for value in values if isinstance(value, type) and value.__module__ == module.__name__]
    for value in (*values, *(member for each in classes for member in vars(each).values())):
        while isinstance(value, FunctionType | staticmethod | classmethod) and hasattr(value, "__wrapped__"):
            value = value.__wrapped__
        if isinstance(value, FunctionType):
            yield value.__code__
