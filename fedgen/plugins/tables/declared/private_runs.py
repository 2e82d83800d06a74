"""Refuses private runs whose schema was inferred from the data, and names the declarations that are missing."""

from fedgen.contracts import RunInfo
from fedgen.errors import SettingError
from fedgen.plugins.tables.declared.schema_keys import schema_setting
from fedgen.plugins.tables.schema import Column, schema_of

MAX_NAMED = 5
"""The maximum number of columns that a message names."""


def check_declared(run_info: RunInfo, guarantee: str, without: str) -> None:
    """Raise SettingError if anything but a range was inferred from the data, before there was any noise.

    `guarantee` names the setting that gives the target epsilon, and `without` says how to do without it.
    """
    assert run_info.table is not None
    schema, draft, place = schema_of(run_info.table), run_info.table.draft, schema_setting(run_info.cross_silo)
    if not schema.declared:
        used = [column for column in schema.columns if column.role in ("feature", "target")]
        lines = f":\n\n{draft()}\n`fedgen describe TABLE --out people.schema.toml` writes them" if draft else ""
        raise SettingError(
            f"{guarantee}: the schema of {_list_columns(used)} was inferred from the data, which leaks information "
            "about individuals. Declare the columns in a file, correct what is not true of all rows, and name it as "
            f"{place}{lines}. Or {without}"
        )
    if filled := [column for column in schema.columns if column.filling and not column.gaps]:
        raise SettingError(
            f"{guarantee}: missing values of {_list_columns(filled)} are imputed with statistics of the data, which "
            f'noise does not protect; set missing = "mark" in {place}, or {without}'
        )


def _list_columns(columns: list[Column]) -> str:
    names = [repr(column.name) for column in columns[:MAX_NAMED]]
    more = [f"{len(columns) - MAX_NAMED} others"] if len(columns) > MAX_NAMED else []
    return " and ".join([", ".join([*names, *more][:-1]), *[*names, *more][-1:]]) if len(columns) > 1 else names[0]
