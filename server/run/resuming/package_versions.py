"""Finds the versions of the installed packages that a run uses."""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib import metadata

from fedgen.server.store import own_sources


def package_versions(modules: Iterable[str]) -> dict[str, str]:
    """Return {package: version} for torch and these modules, except those of Python, fedgen and the user."""
    names = {"torch", *(module.partition(".")[0] for module in modules)} - {"", "__main__", "fedgen"}
    libraries = (name for name in names - sys.stdlib_module_names if name not in own_sources.ProjectModules())
    return dict(sorted(version for library in libraries for version in _versions_of(library)))


def _versions_of(module: str) -> Iterator[tuple[str, str]]:
    """Yield the packages that provide a module. Most have its name, which spares the slow search of all of them."""
    try:
        yield module, metadata.version(module)
    except metadata.PackageNotFoundError:
        for package in _packages_by_module(_installation_folders()).get(module, []):
            with suppress(metadata.PackageNotFoundError):
                yield package, metadata.version(package)


def _installation_folders() -> tuple[tuple[str, int], ...]:
    """Return the folders of `sys.path` that hold packages, each with the time of its last installation."""
    folders = (os.path.abspath(folder) for folder in sys.path if any(metadata.distributions(path=[folder])))
    return tuple((folder, os.stat(folder).st_mtime_ns) for folder in folders if os.path.exists(folder))


@cache
def _packages_by_module(installation_folders: object) -> Mapping[str, list[str]]:
    """Read the file lists of all packages, which takes up to a second. The argument only keys the cache."""
    return metadata.packages_distributions()
