"""The types of JSON and TOML values."""

from collections.abc import Mapping, Sequence
from typing import Any

type Json = Mapping[str, Json] | Sequence[Json] | str | float | bool | None


Table = dict[str, Any]

SCALARS = frozenset({str, int, float, bool, type(None)})
"""The types of most values in a table. A walk that tests for them first spares the slow tests for `Mapping`."""
