"""Leave all but a few cases of a parametrised test to the release test."""

from collections.abc import Iterable
from typing import Any

import pytest


def in_ci(cases: Iterable[str], *kept: str) -> list[Any]:
    """Return all cases, with the marker `release` on those that are not kept."""
    return [case if case in kept else pytest.param(case, marks=pytest.mark.release) for case in cases]
