"""The table reader of the first release, kept so that its runs can be resumed.

Every column that is not ignored is a feature, and each spelling of a category is a separate category.
"""

import csv
from collections.abc import Mapping, Sequence
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.contracts.dataset import Dataset
from fedgen.data.splitting.holdout import draw_test_mask
from fedgen.errors import SettingError
from fedgen.files.categories import encode_exactly
from fedgen.files.parquet import SUFFIXES, read_parquet
from fedgen.files.table import CellTable, are_numbers
from fedgen.files.text import read_text
from fedgen.plugins.tables.inference.cleaning import partition_columns
from fedgen.plugins.tables.inference.column_roles import Roles, TableSettings, roles_of
from fedgen.plugins.tables.table_intake import first_release_reader


def first_table(path: Path, header: bool) -> CellTable:
    """Read a table with the separator of its first line. Quotation marks of tab-separated files are text."""
    if path.suffix.lower() in SUFFIXES:
        columns: Mapping[str, Sequence[str]] = read_parquet(path)[0]
        return CellTable(columns, [(path, row) for row in range(1, 1 + len(next(iter(columns.values()))))])
    content = read_text(path).content
    first = content.partition("\n")[0]
    form: dict[str, Any] = {"delimiter": ";"} if ";" in first and "," not in first else {}
    if "\t" in first:
        form = {"delimiter": "\t", "quoting": csv.QUOTE_NONE}
    rows = [cells for cells in csv.reader(StringIO(content, newline=""), **form) if cells]
    if len(rows) <= header or len({*map(len, rows)}) != 1:
        raise SettingError(f"{path}: reading = 1 needs the same number of cells in every line; leave it out")
    names = [*map(str.strip, rows.pop(0))] if header else [*map(str, range(len(rows[0])))]
    cells = [[*map(str.strip, column)] for column in zip(*rows, strict=True)]
    return CellTable(dict(zip(names, cells, strict=True)), [(path, row) for row in range(1, 1 + len(rows))])


def first_roles(table: CellTable, settings: TableSettings) -> Roles:
    """Assign roles without dropping identifiers. The default label is the last column."""
    client = settings.client or "client"
    others = [name for name in table.columns if name not in (client, settings.test, *settings.ignore)]
    kept = tuple(name for name in table.columns if name != client)
    return roles_of(table, replace(settings, label=settings.label or others[-1], keep=kept, empty=()))


def first_dataset(table: CellTable, roles: Roles, test: NDArray[np.bool_] | float, settings: TableSettings) -> Dataset:
    """Build the data set from complete rows. `test` is the test mask, or the fraction to draw."""
    name = Path(settings.path).stem
    x = np.concatenate([_feature(table.columns[name], name in roles.categorical) for name in roles.features], axis=1)

    cells = table.columns[roles.label]
    numeric = are_numbers(cells)
    if settings.kind == "numbers" and not numeric:
        raise SettingError(f"{name}: column {roles.label!r} has texts; expected numbers")
    labels: Array = np.array(cells, np.float64 if numeric else np.str_)

    # A drawn test set is stratified by class. A regression has a single stratum.
    if isinstance(test, float):
        test = draw_test_mask(test, labels if settings.kind == "classes" else np.zeros(len(labels)), name)

    classes: tuple[str, ...] = ()
    if settings.kind == "numbers":
        targets: Array = labels.astype(np.float32)
    else:
        classes, targets = encode_exactly(labels.astype(np.int64) if numeric else labels)

    # Only training rows belong to clients.
    clients, client = (
        ((), None) if roles.client is None else encode_exactly(np.array(table.columns[roles.client])[~test])
    )
    return Dataset(
        name=name,
        x=torch.from_numpy(x[~test]),
        y=torch.from_numpy(targets[~test]),
        test_x=torch.from_numpy(x[test]),
        test_y=torch.from_numpy(targets[test]),
        classes=classes,
        kind=settings.kind,
        client=None if client is None else torch.from_numpy(client),
        clients=clients,
        columns=partition_columns(table, roles, ~test),
        intake=first_release_reader(table, roles, settings),
    )


def _feature(cells: Sequence[str], categorical: bool) -> NDArray[np.float32]:
    """Encode numbers as [s, 1], and texts as one-hot [s, categories]."""
    if not categorical and are_numbers(cells):
        return np.array(cells, np.float64).astype(np.float32)[:, None]
    categories, places = np.unique(np.array(cells), return_inverse=True)
    x: NDArray[np.float32] = (places[:, None] == np.arange(len(categories))).astype(np.float32)
    return x
