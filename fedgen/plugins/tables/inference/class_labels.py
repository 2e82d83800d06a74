"""Follows the `ClassLabel` that the Parquet files of a table declare for its label column."""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby

import numpy as np

from fedgen.data.class_labels import MISSING_LABEL, join_classes, warn_of_missing_labels
from fedgen.files.parquet import class_names_in
from fedgen.files.table import CellTable


def with_declared_classes(table: CellTable, label: str, name: str) -> tuple[CellTable, dict[str, str]]:
    """Give each class one number in all files, and mark the missing labels. Also return the name of each number."""
    if table.separator:  # a text file
        return table, {}
    rows = zip(table.places, table.columns[label], strict=True)
    parts = [
        ([cell for _, cell in of_file], class_names_in(path, label))
        for path, of_file in groupby(rows, lambda row: row[0][0])
    ]
    if not any(names for _, names in parts):
        return table, {}
    cells, names = join_classes(parts)
    missing = str(MISSING_LABEL)
    table = replace(
        table,
        columns={**table.columns, label: cells},
        no_answers={**table.no_answers, label: {missing}},
        warnings=(*warn_of_missing_labels(name, np.array(cells) != missing), *table.warnings),
    )
    return table, names
