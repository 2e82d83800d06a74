"""Refuses private runs whose schema was inferred from the data, and names the declarations that are missing."""

from __future__ import annotations

from collections.abc import Callable

from fedgen.errors import SettingError
from fedgen.tables.schema import Column, Schema
from fedgen.tables.schema_keys import place_of_schema

MOST_NAMED = 5
"""Columns that a sentence names."""


def check_declared(schema: Schema, draft: Callable[[], str] | None, apart: bool, guarantee: str, without: str) -> None:
    """draft: gives the lines that would declare the columns.  apart: whether sites keep their samples.
    guarantee: the setting that gives the target epsilon; without: how to do without it.

    Raises SettingError where anything but a range was read off the data, before there was any noise.
    """
    place = place_of_schema(apart)
    if not schema.declared:
        used = [column for column in schema.columns if column.role in ("feature", "target")]
        lines = f":\n\n{draft()}\n`fedgen describe TABLE --out people.schema.toml` writes them" if draft else ""
        raise SettingError(
            f"{guarantee}: the schema of {_named(used)} was inferred from the data, which leaks information about "
            "individuals. Declare the columns in a file, correct what is not true of all rows, and name it as "
            f"{place}{lines}. Or {without}"
        )
    if filled := [column for column in schema.columns if column.filling and not column.gaps]:
        raise SettingError(
            f"{guarantee}: missing values of {_named(filled)} are imputed with statistics of the data, which noise "
            f'does not protect; set missing = "mark" in {place}, or {without}'
        )


def _named(columns: list[Column]) -> str:
    names = [repr(column.name) for column in columns[:MOST_NAMED]]
    more = [f"{len(columns) - MOST_NAMED} others"] if len(columns) > MOST_NAMED else []
    return " and ".join([", ".join([*names, *more][:-1]), *[*names, *more][-1:]]) if len(columns) > 1 else names[0]
