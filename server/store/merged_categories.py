"""Tells from the records of a run whether it has merged the rare categories of a table."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedgen.files.keys import get


def has_merged_categories(preparation: Mapping[str, Any], columns: Mapping[str, Any], left_out: bool = True) -> bool:
    """Return whether preparation.json and columns.json show merged categories, or a column `left_out` for rare ones."""
    reader = get(preparation, "intake.inner") or get(preparation, "intake", {})
    described = get(columns, "columns", ())
    declared = {column["name"] for column in described if column.get("declared")}
    is_left_out = left_out and any(column.get("why") == "only rare categories" for column in described)
    return is_left_out or any(
        column.get("outside") == "other" and column["name"] not in declared for column in reader.get("columns", ())
    )
