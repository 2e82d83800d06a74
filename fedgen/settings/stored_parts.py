"""Reads what `make reference` stores about the built-in components, whose own modules would import torch."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cache
from pkgutil import get_data
from typing import Any

DECLARATIONS = ("display_name", "classification", "impaired_by")
"""The class attributes that are stored. Only those that a class defines itself count, not inherited ones."""


@cache
def read_parts() -> Mapping[str, Mapping[str, Any]]:
    """Return the components' "types", "optimizers", "defaults" and "versioned_defaults", and the `DECLARATIONS`."""
    stored: dict[str, dict[str, Any]] = json.loads(get_data("fedgen.settings", "parts.json") or b"")
    return stored


def declared(attribute: str, kind: str) -> Mapping[str, Any]:
    """Return {name: value} for the components of a kind that have one of the `DECLARATIONS`.

    >>> declared("display_name", "rule")["multi_krum"]
    'Multi-Krum'
    """
    values: Mapping[str, Any] = read_parts()[attribute].get(kind, {})
    return values
