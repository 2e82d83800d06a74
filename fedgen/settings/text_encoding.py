"""The setting `encoding` of the data sets of tables and texts. A stored run may change it, as samples are compared."""

from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import Field

from fedgen.basics.json_types import Table
from fedgen.files.keys import drop, get

TextEncoding = Annotated[
    str | None, Field(description='encoding of the files without a byte order mark, such as "cp1252"; default: UTF-8')
]

WITH_ENCODING = ("chat", "corpus", "table", "text", "tokenised")


def encoding_key(tables: Mapping[str, Any]) -> str:
    """Return the dotted key of the setting, or "". A custom data set's `encoding` is a parameter like any other.

    >>> encoding_key({"data": {"dataset": {"name": "encoded", "dataset": {"name": "table"}}}})
    'data.dataset.dataset.encoding'
    """
    home = "data.dataset.dataset" if get(tables, "data.dataset.name") == "encoded" else "data.dataset"
    return f"{home}.encoding" if get(tables, f"{home}.name") in WITH_ENCODING else ""


def without_encoding(tables: Mapping[str, Any]) -> Table:
    key = encoding_key(tables)
    return drop(tables, key) if key else dict(tables)


def changed_encoding(stored: Mapping[str, Any], given: Mapping[str, Any]) -> Table:
    """Return the override that gives a stored run the encoding of the `given` tables, if it has another one."""
    key = encoding_key(stored)
    return {key: get(given, key)} if key and get(given, key) != get(stored, key) else {}
