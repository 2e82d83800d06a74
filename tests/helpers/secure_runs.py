"""Cross-silo runs with secure aggregation."""

from collections.abc import Callable
from typing import Any

from site_runs import events, experiment, joined, played  # noqa: F401
from sites import MemoryTransport

Joining = Callable[[MemoryTransport], MemoryTransport]

SECURE: dict[str, dict[str, Any]] = {"privacy": {"sums": "secure"}}
