"""Engines for parametrised tests: the native one is skipped where its kernels are not compiled."""

from typing import Any

import pytest

from fedgen import registry
from fedgen.machine.native.library import missing

needs_kernels = pytest.mark.skipif(bool(missing()), reason=f"{missing()} (make setup)")


def engines(*without: str) -> list[Any]:
    """Names of all engines but these, for `pytest.mark.parametrize`."""
    names = [name for name in registry.members("engine") if name not in without]
    return [pytest.param(name, marks=needs_kernels) if name == "native" else name for name in names]
