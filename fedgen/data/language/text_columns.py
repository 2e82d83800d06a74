"""Reads columns of text from the files of the data sets `text`, `tokenised` and `corpus`."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedgen.basics.amounts import note_unused
from fedgen.basics.reading_rules import ReadingRules
from fedgen.data.client_files import DataFile, FileSplit
from fedgen.data.language.text_files import SampleFacts, TextFiles, records_of
from fedgen.errors import ErrorCollector, SettingError, suggest
from fedgen.files.parquet import SUFFIXES
from fedgen.files.record_files import Placed
from fedgen.files.table import normalise_text, note_unused_cells, read_columns


@dataclass(frozen=True)
class TextColumns:
    """The `cells` of some columns, with the rows of all training files before those of the test files.

    `file_rows` are the numbers of rows of these files.
    """

    cells: list[list[str]]
    facts: SampleFacts
    remarks: tuple[str, ...]
    file_rows: tuple[int, ...]

    @classmethod
    def read(cls, files: TextFiles, columns: Sequence[str], reading: int, has_labels: bool = False) -> TextColumns:
        """Read all files, and report their errors together. With `has_labels`, the second column must be filled."""
        errors = ErrorCollector()
        rows: list[tuple[str, ...]] = []
        training_rows = 0
        file_rows: list[int] = []
        remarks: list[str] = []
        for split in (files.train, files.test):
            training_rows = len(rows)
            for file in split.files:
                with errors.collecting(), files.decoding():
                    reader = _ColumnReader.open(file, reading)
                    own_rows = reader.rows(files, columns, has_labels, is_test=split is files.test)
                    rows += own_rows
                    file_rows.append(len(own_rows))
                    remarks += reader.remarks(columns, [files.client, files.column], split)
        errors.check()
        owners, groups, *cells = map(list, zip(*rows, strict=True))
        facts = SampleFacts(np.array(owners), np.array(groups), np.arange(len(rows)) >= training_rows)
        repeated = files.note_repeated((row[0], row[2:]) for row in rows[:training_rows])
        return cls(cells, facts, tuple(dict.fromkeys((*remarks, *repeated))), tuple(file_rows))


@dataclass(frozen=True)
class _ColumnReader:
    """Reads one file: a table or JSON Lines at `path`, or else the `records` of JSON, Parquet or a data set."""

    file: DataFile
    reading: int
    path: Path | None = None
    records: Sequence[Placed] = ()

    @classmethod
    def open(cls, file: DataFile, reading: int) -> _ColumnReader:
        source = file.source
        if isinstance(source, Path) and not source.name.lower().removesuffix(".gz").endswith((".json", *SUFFIXES)):
            return cls(file, reading, source)
        return cls(file, reading, records=[*records_of(file, bool)])

    def rows(self, files: TextFiles, columns: Sequence[str], has_labels: bool, is_test: bool) -> list[tuple[str, ...]]:
        """Return the owner, the value of the partition's column, and the cells of `columns` for each row."""
        cells = self.columns(columns)
        count = len(cells[0])
        if not count:
            raise SettingError(f"{self.file.name} has no texts; add some, or leave it out")
        if has_labels and ReadingRules(self.reading).checks_text_rows and not all(map(str.strip, cells[1])):
            row = [*map(str.strip, cells[1])].index("")
            raise SettingError(
                f"{self.file.name}: text {row + 1} ({cells[0][row]!r:.40}) has no label; add it, or delete the text"
            )
        if files.client is None or is_test:  # a test file need not name the owners
            owners = self._optional_column(columns, files.client) or [self.file.client] * count
        else:
            owners = self.columns([*columns, files.client])[-1]
        groups = self._optional_column(columns, files.column) or [""] * count
        return [*zip(owners, groups, *cells, strict=True)]

    def columns(self, names: Sequence[str]) -> list[list[str]]:
        if self.path is not None:
            return read_columns(self.path, names, self.reading)
        return [[_cell(place, record, name) for place, record in self.records] for name in names]

    def _optional_column(self, columns: Sequence[str], name: str | None) -> list[str]:
        if name:
            with suppress(SettingError):
                return self.columns([*columns, name])[-1]
        return []

    def remarks(self, columns: Sequence[str], optional: Sequence[str | None], split: FileSplit) -> tuple[str, ...]:
        """Return the notes on the file's unused parts, which the files of all clients share."""
        used = [*columns, *(name for name in optional if name and self._optional_column(columns, name))]
        if self.path is None:
            unused = [name for _, record in self.records for name in record if name not in used]
            return note_unused(Path(split.name).name, "columns", unused)
        notes = note_unused_cells(self.path, used, self.reading)
        return tuple(note.replace(f"{self.path.name}: unused", f"{Path(split.name).name}: unused", 1) for note in notes)


def _cell(place: str, record: dict[str, object], column: str) -> str:
    if column not in record:
        raise SettingError(f"{place}, has no field {column!r}; {suggest(column, record)}")
    if not isinstance(record[column], str | int | float):
        raise SettingError(f"{place}: field {column!r} must be a string or a number, but is {record[column]!r:.40}")
    return normalise_text(str(record[column]))
