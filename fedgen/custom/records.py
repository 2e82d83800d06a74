"""A copy of the rows of a Hugging Face `datasets.Dataset`, which an experiment holds in its place."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any


def is_hugging_face_dataset(value: object) -> bool:
    """Return whether a value is a `datasets.Dataset`, without importing that."""
    return any(
        (base.__module__, base.__name__) == ("datasets.arrow_dataset", "Dataset") for base in type(value).__mro__
    )


@dataclass(frozen=True)
class Records:
    """Rows as the JSON text of {column: values}. Unlike the data set, it is hashed whole, and needs no cache files."""

    text: str

    @classmethod
    def of(cls, dataset: Any) -> Records:
        has_transform = dataset.format["type"] == "custom"
        return cls(json.dumps(dataset[:] if has_transform else dataset.to_dict(), default=_to_json))

    def rows(self) -> list[dict[str, Any]]:
        columns = json.loads(self.text)
        return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def _to_json(value: Any) -> object:
    """Convert an array to a list, and another value, such as a date, to text."""
    return value.tolist() if hasattr(value, "tolist") else str(value)
