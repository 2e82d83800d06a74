"""Converts dataclasses of plain values to JSON and back."""

import json
from collections.abc import Callable
from functools import cache
from typing import Any

from pydantic import TypeAdapter

from fedgen.basics.json_types import Table

_adapter: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)


def to_json(record: object, brief: bool = False) -> Table:
    """Convert a record to {field: value}; with `brief`, omit the fields that have their default."""
    fields: Table = _adapter(type(record)).dump_python(record, mode="json", exclude_defaults=brief)
    return fields


def from_json[Record](of: type[Record], fields: object) -> Record:
    """Build a record from its fields. Raises ValueError or TypeError if they are invalid."""
    record: Record = _adapter(of).validate_json(json.dumps(fields), strict=True)
    return record
