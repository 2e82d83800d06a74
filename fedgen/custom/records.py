"""Copies of the rows of a Hugging Face `datasets.Dataset`: in its place in an experiment, or in its pickle."""

import json
import pickle
from dataclasses import dataclass
from importlib import import_module
from typing import Any

SENT_ROWS_BYTES = 2_000_000_000
"""The largest data set whose rows are sent to nodes. They need the cache files of a larger one."""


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


@dataclass(frozen=True)
class LabelledRecords(Records):
    """Records with the names of the classes of each `ClassLabel` column, whose values are their numbers."""

    class_names: dict[str, list[str]]


def class_names_of(dataset: Any) -> dict[str, list[str]]:
    """Return the class names of each `ClassLabel` column, unless a transform changes its values."""
    names = {column: [*feature.names] for column, feature in dataset.features.items() if hasattr(feature, "int2str")}
    if not names or dataset.format["type"] != "custom":
        return names
    plain, transformed = dataset.with_format(None)[:], json.loads(Records.of(dataset).text)
    return {column: classes for column, classes in names.items() if transformed.get(column) == plain[column]}


def _to_json(value: Any) -> object:
    """Convert an array to a list, and another value, such as a date, to text."""
    return value.tolist() if hasattr(value, "tolist") else str(value)


def reduce_with_rows(dataset: Any) -> tuple[object, ...]:
    """Pickle a data set that is mapped from cache files with its rows, unless they are too large."""
    pyarrow = import_module("pyarrow")
    if dataset.data.nbytes * len(dataset) > SENT_ROWS_BYTES * len(dataset.data):
        return dataset.__reduce_ex__(4)  # type: ignore[no-any-return]
    rows, stream = dataset.with_format("arrow")[:], pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(stream, rows.schema) as writer:  # a pickle of these rows would have the whole table
        writer.write_table(rows)
    state = dict(vars(dataset))
    mapped = pickle.dumps({name: state.pop(name) for name in ("_data", "_indices")})
    return _restore_dataset, (type(dataset), mapped, stream.getvalue().to_pybytes()), state


def _restore_dataset(kind: type, mapped: bytes, rows: bytes) -> object:
    """Map the cache files if this machine has them, as its workers then share the memory. Otherwise use the rows."""
    dataset: object = object.__new__(kind)
    try:
        vars(dataset).update(pickle.loads(mapped))
    except OSError:
        vars(dataset).update(_data=import_module("datasets.table").InMemoryTable.from_buffer(rows), _indices=None)
    return dataset
