"""Reads what `make reference` stores about the built-in components, whose own modules would import torch."""

import json
from collections.abc import Mapping
from functools import cache
from pkgutil import get_data
from typing import Any, Literal

DECLARATIONS = ("display_name", "classification", "impaired_by", "engine_traits")
"""The class attributes that are stored. Only those that a class defines itself count, not inherited ones."""

EngineTrait = Literal["host_only", "one_by_one", "saves_memory", "custom_code", "losses_only", "per_sample"]
"""What an engine lists in its class attribute `engine_traits`.

    host_only     It computes without torch, in float32 on the CPU.
    one_by_one    It runs the module itself, on one client's batch at a time.
    saves_memory  It supports micro-batches and activation checkpointing.
    custom_code   It runs the user's `compute_loss` or `fit`.
    losses_only   It also serves methods that need no gradients.
    per_sample    It can give the gradient of every sample.
"""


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


def engines_with(trait: EngineTrait) -> tuple[str, ...]:
    """Return the names of the built-in engines with a trait.

    >>> engines_with("saves_memory")
    ('planar', 'sequential')
    """
    return tuple(name for name, traits in declared("engine_traits", "engine").items() if trait in traits)
