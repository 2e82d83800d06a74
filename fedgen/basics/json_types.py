"""The types of JSON and TOML values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

type Json = Mapping[str, Json] | Sequence[Json] | str | float | bool | None


Table = dict[str, Any]
