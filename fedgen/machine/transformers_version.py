"""Detects a transformers that is too old. Only the extras have a lower bound, so an older one may be installed."""

import re
import warnings
from functools import cache
from importlib import metadata

LOWEST_VERSION = "5.9"
"""The lower bound of the extras in pyproject.toml."""

UPGRADE = f"pip install 'transformers>={LOWEST_VERSION}'"


def installed_version() -> str | None:
    try:
        return metadata.version("transformers")
    except metadata.PackageNotFoundError:
        return None


def is_too_old(version: str) -> bool:
    """Return whether a version of transformers is below the lower bound.

    >>> is_too_old("4.57.6"), is_too_old(f"{LOWEST_VERSION}.0"), is_too_old("5.100.0.dev0")
    (True, False, False)
    """
    return _release(version) < _release(LOWEST_VERSION)


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


@cache  # so that a process warns once
def warn_if_too_old() -> None:
    version = installed_version()
    if version is not None and is_too_old(version):
        warnings.warn(
            f"transformers {version} is installed, and fedgen needs {LOWEST_VERSION} or later; models may be misread "
            f"or run their own code, and exports may fail; {UPGRADE}",
            stacklevel=2,
        )
