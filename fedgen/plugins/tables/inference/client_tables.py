"""Joins one table for each client into one table, with a column that names the clients."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from fedgen.basics.notes import Topic
from fedgen.basics.reading_rules import ReadingRules
from fedgen.data.client_files import FileSplit
from fedgen.errors import SettingError
from fedgen.files.categories import reading
from fedgen.files.table import CellTable, concat_tables, matching_name
from fedgen.plugins.tables.inference.column_roles import Roles, TableSettings, has_identifier_name

PANDAS_INDEX = re.compile(r"Unnamed: \d+")
"""The name that pandas gives to an index that it has written and read again."""

FEWEST_REPEATED = 5
"""The number of rows that two files must share for a note."""


def read_training_tables(
    split: FileSplit, read: Callable[[Path, CellTable | None], CellTable], column: str, settings: TableSettings
) -> CellTable:
    """Read each file with read(path, the first table). If it is a client's, that name is stored in `column`."""
    if not split.clients:
        return _with_remarks(read(split.paths[0], None), split.remarks)
    tables: list[CellTable] = []
    remarks = split.remarks
    for client, path in zip(split.clients, split.paths, strict=True):
        table = read(path, tables[0] if tables else None)
        if (client_column := matching_name(column, table.columns)) in table.columns:
            remarks += (f"the column {client_column!r} is not used, as each file is one client",)
        tables.append(_with_owner(table, column, client))
    if ReadingRules(settings.reading).compares_client_files:
        tables = _with_common_columns(tables, settings.ignore)
    joined = _concatenate(tables)
    remarks += (*joined.remarks, *_note_repeated_rows(joined, column, settings.ignore))
    return replace(joined, remarks=tuple(dict.fromkeys(remarks)), file_rows=tuple(len(t.places) for t in tables))


def append_test_tables(
    table: CellTable, split: FileSplit, read: Callable[[Path], CellTable], roles: Roles
) -> CellTable:
    """Append the rows of the test files. Those of a client's file get that client."""
    head = replace(table.select([0]), remarks=(), warnings=())  # which gives a test table the same columns
    tables = [table]
    for file in split.files:
        test = read(Path(file.source))
        if file.client and roles.client is not None:
            test = _with_owner(test, roles.client, file.client)
        with_head = concat_tables(head, test, needed=(roles.label, *roles.features))
        tables.append(with_head.select(range(1, len(with_head.places))))
    return _with_remarks(_concatenate(tables), split.remarks)


def _with_owner(table: CellTable, column: str, client: str) -> CellTable:
    replaced = matching_name(column, table.columns)
    columns = {name: cells for name, cells in table.columns.items() if name != replaced}
    return replace(table, columns={**columns, column: [client] * len(table.places)})


def _with_remarks(table: CellTable, remarks: Sequence[str]) -> CellTable:
    return replace(table, remarks=tuple(dict.fromkeys((*table.remarks, *remarks)))) if remarks else table


def _with_common_columns(tables: Sequence[CellTable], ignore: Collection[str]) -> list[CellTable]:
    """Spell each column as the first table does, and give every table the columns that are ignored or an index."""
    names: dict[str, None] = {}
    renamed = []
    for table in tables:
        renamed.append(table.named_like(names))
        names |= dict.fromkeys(renamed[-1].columns)
    hidden = frozenset(name for table in renamed for name in table.hidden)
    hidden |= {name for name in names if PANDAS_INDEX.fullmatch(name) and any(name not in t.columns for t in renamed)}
    unused = sorted(hidden | {matching_name(name, names) for name in ignore} & names.keys())
    return [
        replace(
            table,
            columns={
                **{name: [""] * len(table.places) for name in unused if name not in table.columns},
                **table.columns,
            },
            hidden=hidden,
        )
        for table in renamed
    ]


def _note_repeated_rows(table: CellTable, owner: str, ignore: Collection[str]) -> Iterator[str]:
    """Yield a note on the two clients that share most rows, if chance does not explain their number."""
    unused = {owner, *table.hidden, *(matching_name(name, table.columns) for name in ignore)}
    compared = [name for name, cells in table.columns.items() if name not in unused and not has_identifier_name(name)]
    spellings = [{cell: reading(cell) for cell in table.distinct(name)} for name in compared]
    cells = [map(spelling.__getitem__, table.columns[name]) for name, spelling in zip(compared, spellings, strict=True)]
    rows: dict[str, Counter[int]] = defaultdict(Counter)
    for client, row in zip(table.columns[owner], zip(*cells, strict=True), strict=False):
        rows[client][hash(row)] += 1
    # The chance that two rows are equal, estimated within the files.
    equal = sum(count * (count - 1) for own in rows.values() for count in own.values())
    chance = (1 + equal) / (1 + sum(own.total() * (own.total() - 1) for own in rows.values()))
    first: dict[int, str] = {}
    shared: Counter[tuple[str, str]] = Counter()
    for client, own in rows.items():
        for key, count in own.items():
            if (other := first.setdefault(key, client)) != client:
                shared[other, client] += min(count, rows[other][key])
    for (one, other), count in shared.most_common(1):
        by_chance = chance * rows[one].total() * rows[other].total()
        if count >= FEWEST_REPEATED and (count > 3 * by_chance or rows[one] == rows[other]):
            yield Topic.DUPLICATES.warning(
                f"the files of the clients {one!r} and {other!r} have {count:,} rows in common; if one is a copy or "
                "a merged table, remove it, as these rows count twice and may be in both the training and the test set"
            )


def _concatenate(tables: Sequence[CellTable]) -> CellTable:
    """Join tables with the same columns. Halving keeps the work near linear in the number of files."""
    if len(tables) == 1:
        return tables[0]
    first, second = _concatenate(tables[: len(tables) // 2]), _concatenate(tables[len(tables) // 2 :])
    if extra := [name for name in second.columns if matching_name(name, first.columns) not in first.columns]:
        raise SettingError(
            f"{first.places[0][0]} has no column {extra[0]!r}, which {second.places[0][0]} has; give both the same "
            "columns"
        )
    return concat_tables(first, second, needed=[*first.columns])
