"""Follows the `ClassLabel` that the Parquet files of a table declare for its label column."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

import numpy as np

from fedgen.basics.arrays import Array
from fedgen.data.class_labels import MISSING_LABEL, as_agreed, check_labelled, join_classes, warn_of_missing_labels
from fedgen.files.parquet import class_names_in
from fedgen.files.table import CellTable

MISSING = str(MISSING_LABEL)


class FileLabels(NamedTuple):
    """The label cells of one file, and the class names that it declares, if any."""

    path: Path
    cells: Sequence[str]
    names: Sequence[str]


def with_declared_classes(table: CellTable, label: str) -> tuple[CellTable, dict[str, str]]:
    """Give each class one number in all files, and mark the missing labels. Also return the name of each number."""
    files = _labels_by_file(table, label)
    if not files:
        return table, {}
    cells, names = join_classes([(file.cells, file.names) for file in files])
    table = _with_labels(table, label, cells, files)
    return replace(table, no_answers={**table.no_answers, label: {MISSING}}), names


def with_agreed_classes(table: CellTable, label: str, agreed: Collection[str] | None) -> tuple[CellTable, Array]:
    """Name the classes if a schema has `agreed` on these names, or if there is none yet.

    Return the table without the rows whose label is missing, and the positions of the others.
    """
    files = _labels_by_file(table, label)
    is_class_name = any(MISSING in file.names for file in files)
    if not files or (MISSING in (agreed or ()) and not is_class_name):
        return table, np.arange(len(table.places))
    cells = [
        cell for file in files for cell in as_agreed(file.cells, file.names, file.names if agreed is None else agreed)
    ]
    rows = np.flatnonzero(np.concatenate(_labelled_rows(files)))
    return _with_labels(table, label, cells, files).select(rows.tolist()), rows


def _labels_by_file(table: CellTable, label: str) -> list[FileLabels]:
    """Return the labels of all files, or of none unless one has a `ClassLabel`."""
    files, start = [], 0
    for path, places in groupby(table.places, itemgetter(0)):
        end = start + sum(1 for _ in places)
        files.append(FileLabels(path, table.columns[label][start:end], class_names_in(path, label)))
        start = end
    return files if any(file.names for file in files) else []


def _labelled_rows(files: Sequence[FileLabels]) -> list[Array]:
    """Return which rows of each file have a label. A file without a `ClassLabel` may name another's class "-1"."""
    is_class_name = any(MISSING in file.names for file in files)
    return [(np.array(file.cells) != MISSING) | (is_class_name and not file.names) for file in files]


def _with_labels(table: CellTable, label: str, cells: Sequence[str], files: Sequence[FileLabels]) -> CellTable:
    """Replace the labels, and warn of the missing ones. Raises SettingError if a file has no others."""
    remarks = [*table.remarks]
    for file, is_labelled in zip(files, _labelled_rows(files), strict=True):
        check_labelled(str(file.path), is_labelled)
        remarks += warn_of_missing_labels(str(file.path), is_labelled)
    return replace(table, columns={**table.columns, label: cells}, remarks=tuple(remarks))
