"""Reads Parquet files as rows of text cells."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from fedgen.errors import SettingError
from fedgen.files.shared.outages import raise_if_outage, with_retries

SUFFIXES = (".parquet", ".pq")

SHORT = {"float": np.float32, "halffloat": np.float16}
"""Arrow's float types with less precision than Python's."""

FRACTIONS = re.compile("halffloat|float|double|decimal")
"""Arrow's non-integer number types."""


def read_parquet(path: Path) -> tuple[Mapping[str, list[str]], frozenset[str], frozenset[str]]:
    """Return the text cells by column, the index columns of pandas, and the columns of non-integer numbers."""
    parquet = _library(path)
    with _naming_errors(path):
        arrow = with_retries(lambda: parquet.read_table(path))
        columns = _columns(arrow)
        indices = (arrow.schema.pandas_metadata or {}).get("index_columns", [])
    if not any(columns.values()):
        raise SettingError(f"{path} has no rows; expected one per sample")
    hidden = frozenset(name for name in indices if isinstance(name, str) and name in columns)
    return columns, hidden, _fractions(arrow.schema)


def parquet_blocks(path: Path, rows: int) -> Iterator[tuple[Mapping[str, list[str]], frozenset[str]]]:
    """Yield the text cells by column and the columns of non-integer numbers, `rows` rows at a time."""
    parquet = _library(path)
    with _naming_errors(path):
        file = with_retries(lambda: parquet.ParquetFile(path))
        if not file.metadata.num_rows:
            raise SettingError(f"{path} has no rows; expected one per sample")
        for batch in file.iter_batches(rows):
            yield _columns(batch), _fractions(batch.schema)


def parquet_records(path: Path) -> list[dict[str, Any]]:
    """Return the rows as {column: value}, with nested values unchanged."""
    parquet = _library(path)
    with _naming_errors(path):
        return list(with_retries(lambda: parquet.read_table(path)).to_pylist())


def class_names_in(path: Path, column: str) -> list[str]:
    """Return the class names of a `ClassLabel` column that Hugging Face has saved; none for other columns and files."""
    if path.suffix.lower() not in SUFFIXES or not path.is_file():
        return []
    parquet = _library(path)
    with _naming_errors(path):
        metadata = with_retries(lambda: parquet.read_schema(path)).metadata or {}
        features = json.loads(metadata.get(b"huggingface", "{}")).get("info", {}).get("features", {})
    feature = features.get(column)
    return [*feature["names"]] if isinstance(feature, dict) and feature.get("_type") == "ClassLabel" else []


def _library(path: Path) -> Any:
    try:
        return import_module("pyarrow.parquet")
    except ImportError as error:
        raise SettingError(
            f"{path} is a Parquet file, and pyarrow is not installed; pip install pyarrow, or save it as CSV"
        ) from error


@contextmanager
def _naming_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except SettingError:
        raise
    except Exception as error:  # of Arrow's own kinds
        raise_if_outage(path, error)
        raise SettingError(f"{path} cannot be read as Parquet ({type(error).__name__}: {error})") from error


def _fractions(schema: Any) -> frozenset[str]:
    return frozenset(str(column.name) for column in schema if FRACTIONS.match(str(column.type)))


def _columns(arrow: Any) -> dict[str, list[str]]:
    read = arrow.to_pydict()
    for column in arrow.schema:
        if own := SHORT.get(str(column.type)):  # 0.1, not the number nearest to it
            read[column.name] = [None if value is None else float(str(own(value))) for value in read[column.name]]
    return {str(name): [*map(_cell, cells)] for name, cells in read.items()}


def _cell(value: object) -> str:
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace").strip()
    return "" if value is None else str(value).strip()
