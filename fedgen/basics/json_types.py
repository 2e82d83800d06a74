"""The types of JSON and TOML values."""

from collections.abc import Mapping, Sequence
from typing import Any

type Json = Mapping[str, Json] | Sequence[Json] | str | float | bool | None


Table = dict[str, Any]
