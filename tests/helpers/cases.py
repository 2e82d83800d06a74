"""Mark all but a few cases of a parametrised test as slow."""

from collections.abc import Iterable
from typing import Any

import pytest


def quick(cases: Iterable[str], *kept: str) -> list[Any]:
    """All cases, those slow that are not named."""
    return [case if case in kept else pytest.param(case, marks=pytest.mark.slow) for case in cases]
