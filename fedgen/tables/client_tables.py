"""Joins one table for each client into one table, with a column that names the clients."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from fedgen import registry
from fedgen.basics.amounts import note_unused
from fedgen.data.client_files import KEY, client_paths
from fedgen.data.images import visible
from fedgen.errors import SettingError
from fedgen.files.folders import locate
from fedgen.files.table import Table, concat_tables, matching_name


@dataclass(frozen=True)
class ClientTables:
    """The file of each client, and notes on other files in their folder."""

    files: Mapping[str, Path]
    remarks: tuple[str, ...] = ()

    @classmethod
    def of(cls, folder: Path, path: str | Sequence[str] | Mapping[str, str], test: object) -> ClientTables | None:
        """Find the tables listed in `path`, or those in that folder except the `test` file. None for a single file."""
        if not isinstance(path, str):
            return cls(client_paths(folder, path))
        if not (home := locate(folder, path, KEY)).is_dir():
            return None
        entries = [entry for entry in visible(home) if Path(str(test)).parts[-2:] != entry.parts[-2:]]
        tables = [
            entry
            for entry in entries
            if entry.name.lower().removesuffix(".gz").endswith(registry.TABLES) and not entry.name.startswith("~$")
        ]
        if not tables:
            raise SettingError(f"{home} is a folder without tables; expected a CSV, Excel or Parquet file per client")
        others = sorted({entry.name for entry in entries} - {table.name for table in tables})
        return cls(client_paths(folder, [*map(str, tables)]), note_unused(home.name, "files", others))

    def read(self, read: Callable[[Path, Table | None], Table], column: str) -> Table:
        """Read each file with read(path, the first table), and store its client's name in `column`."""
        tables: list[Table] = []
        remarks = self.remarks
        for client, path in self.files.items():
            table = read(path, tables[0] if tables else None)
            if (client_column := matching_name(column, table.columns)) in table.columns:
                remarks += (f"the column {client_column!r} is not used, as each file is one client",)
            columns = {name: cells for name, cells in table.columns.items() if name != client_column}
            tables.append(replace(table, columns={**columns, column: [client] * len(table.places)}))
        joined = _concatenate(tables)
        return replace(joined, remarks=tuple(dict.fromkeys((*remarks, *joined.remarks))))


def _concatenate(tables: Sequence[Table]) -> Table:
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
