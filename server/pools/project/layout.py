"""The folders of a project: its root, and those in which its code looks for files.

The root is the nearest folder with `.git`, `pyproject.toml`, `setup.py` or `.project-root`, or else the outermost one
on `sys.path`. From a home folder, only imported code and named files travel.
"""

import os
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from fedgen.clients.project.imports import import_folder_of
from fedgen.custom.origin import is_user_code

ROOT_MARKERS = (".git", ".project-root", "pyproject.toml", "setup.py")


@dataclass(frozen=True)
class ProjectLayout:
    """Where a project's files lie.

    Attributes:
        root: The folder whose code travels.
        import_folders: The folders from which the run's modules are imported, or may be. Some may lie outside the root.
        code_folders: The working directory, and the folders of the run's modules and their packages.
    """

    root: Path
    import_folders: tuple[Path, ...]
    code_folders: tuple[Path, ...]

    @classmethod
    def of(cls, modules: Mapping[str, Path], search_path: Sequence[str], uses_script: bool) -> ProjectLayout:
        """Find the layout from the files of the run's modules."""
        tops = _script_folders() if uses_script else []
        tops += [import_folder_of(name, path) for name, path in modules.items()]
        tops = list(_absolute([*tops, *search_path]))
        packages = [
            folder
            for name, path in modules.items()
            for folder in path.parents
            if import_folder_of(name, path) in folder.parents
        ]
        on_path = [folder for folder in _absolute(sys.path) if is_user_code(str(folder / "module.py"))]
        roots = [_find_root(folder, on_path) for folder in tops or [Path.cwd()]]
        start = next(iter(_script_folders()), Path.cwd())
        root = next(filter(start.is_relative_to, roots), roots[0])
        within_root = [folder for folder in on_path if folder.is_relative_to(root)]
        return cls(root, _absolute([*tops, *within_root]), _absolute([Path.cwd(), *tops, *packages]))

    @property
    def folders_up_to_root(self) -> set[Path]:
        """The root, and the folders between it and the code."""
        parents = (parent for folder in self.code_folders for parent in folder.parents)
        return {self.root, *(parent for parent in parents if parent.is_relative_to(self.root))}


def is_general_folder(folder: Path) -> bool:
    """Return whether a folder holds more than a project: the home folder, the temporary one, or one above these."""
    general = (os.path.expanduser("~"), tempfile.gettempdir())
    return any(Path(name).resolve().is_relative_to(folder.resolve()) for name in general)


def _find_root(folder: Path, on_path: Sequence[Path]) -> Path:
    """Return the nearest folder with a marker, or else the outermost one that is on `sys.path` or is worked in."""
    candidates = [each for each in (folder, *folder.parents) if not is_general_folder(each)]
    for candidate in candidates:
        if any(os.path.exists(candidate / marker) for marker in ROOT_MARKERS):
            return candidate
    if folder.parent in candidates and folder.name in ("scripts", "src"):
        folder = folder.parent
    used = [candidate for candidate in candidates if candidate in (*on_path, folder, Path.cwd())]
    return used[-1] if used else folder


def _script_folders() -> list[Path]:
    """Return the folder from which the script imports, or the working directory of a notebook."""
    main = vars(sys.modules["__main__"])
    if "__file__" not in main:
        return [Path.cwd()]
    name = getattr(main.get("__spec__"), "name", "__main__")
    path = Path(os.path.abspath(main["__file__"]))
    return [import_folder_of(name, path)] if is_user_code(str(path)) else []


def _absolute(folders: Iterable[str | Path]) -> tuple[Path, ...]:
    return tuple(dict.fromkeys(Path(os.path.abspath(folder)) for folder in folders))
