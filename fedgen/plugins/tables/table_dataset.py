"""Converts the rows of a table to the tensors of a data set, whether its schema is declared or inferred."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from fedgen import registry
from fedgen.basics.arrays import Array
from fedgen.basics.notes import Topic, prefixed
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset, Places
from fedgen.data.client_files import FileSplit, find_test_files
from fedgen.data.splitting.copies import find_originals, number_cells, number_samples
from fedgen.data.splitting.holdout import draw_test_mask
from fedgen.data.targets import owner_indices
from fedgen.errors import ErrorCollector, SettingError
from fedgen.files.categories import encode_names
from fedgen.files.table import CellTable, read_table
from fedgen.plugins.tables.coarse_overview import coarse_summaries
from fedgen.plugins.tables.column_features import FeatureRows
from fedgen.plugins.tables.column_kind import ReadingHints
from fedgen.plugins.tables.declared.declared_rows import rows_of
from fedgen.plugins.tables.declared.declared_table import declared_table
from fedgen.plugins.tables.declared.schema_file import Declaration
from fedgen.plugins.tables.declared.schema_match import AgreedRoles, match_settings, with_kept_owners, without_constants
from fedgen.plugins.tables.inference.class_labels import with_agreed_classes
from fedgen.plugins.tables.inference.cleaning import lost_owners, partition_columns, split_mask
from fedgen.plugins.tables.inference.client_tables import append_test_tables, read_training_tables
from fedgen.plugins.tables.inference.column_roles import Roles, TableSettings
from fedgen.plugins.tables.inference.missing_value_codes import check_sentinels
from fedgen.plugins.tables.inference.totals import samples_of
from fedgen.plugins.tables.overview import summaries
from fedgen.plugins.tables.schema import impute_missing
from fedgen.plugins.tables.table_intake import intake_of


def dataset_of(
    rows: FeatureRows,
    roles: Roles,
    settings: TableSettings,
    test: NDArray[np.bool_],
    total: int,
    lost: tuple[str, ...],
    is_random: bool,
) -> Dataset:
    """Build the data set from encoded rows and the mask test[s]. `total` is the number of rows in the file."""
    table = rows.table
    remarks = [
        Topic.TABLE.warning(prefixed(f"{settings.path}: ", remark))
        for remark in (*lost, *table.warnings, *rows.remarks)
    ]
    clients, client = ((), None) if roles.client is None else encode_names(_owners(table, roles.client, settings, test))
    known = partition_columns(table, roles, ~test)  # before x is copied, as it needs memory for a while
    return Dataset(
        name=Path(settings.path).stem,
        x=torch.from_numpy(rows.x[~test]),
        y=torch.from_numpy(rows.labels[~test]),
        test_x=torch.from_numpy(rows.x[test]),
        test_y=torch.from_numpy(rows.labels[test]),
        classes=rows.classes,
        kind=settings.kind,
        client=None if client is None else torch.from_numpy(client),
        clients=clients,
        columns=known,
        lost_owners=lost,
        schema=replace(rows.schema, form=table.form()),
        overview=tuple(summaries(rows.schema, rows.x, rows.labels, table.kept_codes)),
        coarse_overview=tuple(coarse_summaries(rows.schema, rows.x, rows.labels)),
        remarks=(*remarks, *table.remarks),
        places=Places(rows.file_rows[~test], total, is_random),
        test_owner=None
        if roles.client is None
        else owner_indices(clients, np.array(table.columns[roles.client])[test]),
        intake=intake_of(rows, roles, settings),
        test_origin="" if roles.test is None else f"the column {roles.test!r}",
    )


def _owners(table: CellTable, column: str, settings: TableSettings, test: NDArray[np.bool_]) -> Array:
    """Return the client of each training row. Raises SettingError if a row names none."""
    cells = table.columns[column]
    lacking = next((row for row, cell in enumerate(cells) if cell.lower() in settings.empty and not test[row]), None)
    if lacking is not None:
        raise SettingError(
            f"{table.place(lacking)}: column {column!r} does not say who owns the row ({cells[lacking]!r}); add it"
        )
    return np.array(cells)[~test]


def test_rows(
    known: NDArray[np.bool_] | float,
    labels: Array,
    table: CellTable,
    roles: Roles,
    column: str,
    settings: TableSettings,
    x: Array | None,
) -> NDArray[np.bool_]:
    """Return the test mask bool[s], which is `known` or is drawn as that fraction, keeping all owners in training.

    Copies are recognised by the features x[s, d] if these are encoded already, and otherwise by their cells.
    """
    if isinstance(known, float):
        owners = [np.array(cells) for name, cells in table.columns.items() if name in (roles.client, column)]
        strata = labels if settings.kind == "classes" else np.zeros(len(labels))
        features = (table.columns[name] for name in roles.features)
        originals = find_originals(
            lambda: number_cells(features, len(labels), settings.empty) if x is None else number_samples(x)
        )
        known = draw_test_mask(known, strata, settings.path, owners, originals)
    if known.all() or not known.any():
        raise SettingError(
            f"{settings.path}: all rows are for {'testing' if known.all() else 'training'}; mark rows for both"
        )
    return known


def with_test_rows(
    table: CellTable,
    test: str | float,
    roles: Roles,
    settings: TableSettings,
    folder: Path,
    read: Callable[[Path], CellTable],
    files: FileSplit | None,
) -> tuple[CellTable, NDArray[np.bool_]]:
    """Return all rows and the test mask from a column or the test files; an empty mask for a fraction.

    `files` are those of `test`, if they have been found already.
    """
    if isinstance(test, float):
        return table, np.zeros(len(table.places), np.bool_)
    if roles.test is not None:
        return table, split_mask(table, roles.test)
    if files is None or not files.files:
        try:
            files = find_test_files(folder, test, registry.TABLES)
        except SettingError as error:
            raise SettingError(f"{error}; {settings.path} has no column of that name either") from error
    both = append_test_tables(table, files, read, roles)
    return both, np.arange(len(both.places)) >= len(table.places)


@dataclass(frozen=True)
class DeclaredTable:
    """A table's settings, with the schema file that declares its columns."""

    settings: TableSettings
    declaration: Declaration
    folder: Path
    test_files: FileSplit | None = None

    def load(self, train: FileSplit, column: str = "") -> Dataset:
        """Load the data set from its training files, for a partition by `column`. Reports all errors together."""
        errors = ErrorCollector()
        owner = self.settings.client or self.declaration.head.client or "client"
        cells = read_training_tables(train, lambda path, first: self._read(path, errors), owner, self.settings)
        return errors.also(lambda: self.of(cells, column))

    def of(self, cells: CellTable, column: str = "") -> Dataset:
        """Build the data set from a table of text cells."""
        declaration = with_kept_owners(self.declaration, self.settings, cells)
        return replace(self, declaration=declaration)._of(cells, column)

    def _of(self, cells: CellTable, column: str) -> Dataset:
        # The schema file and the experiment together give the columns their roles.
        agreement = match_settings(self.settings, self.declaration, cells.columns)
        settings = replace(self.settings, kind=agreement.kind)
        table = self._with_numbers(cells, agreement)
        roles = agreement.roles(self.declaration, table.columns)
        if not roles.features:
            raise SettingError(
                f"{self.declaration.path} declares no feature beside the label {agreement.label!r}; add one"
            )

        # Test files are read like the training table, and their rows are appended to it.
        table, test = with_test_rows(
            table,
            agreement.test,
            roles,
            settings,
            self.folder,
            lambda path: self._with_numbers(self._read(path), agreement, table),
            self.test_files,
        )
        total = len(test)
        labelled = np.arange(total)
        if ReadingRules(settings.reading).follows_table_parquet_labels:
            table, labelled = with_agreed_classes(table, roles.label, self.declaration.columns[roles.label].categories)

        if settings.reader.extra_checks:
            check_sentinels(table, self.declaration, settings.empty)
            roles = without_constants(roles, self.declaration, settings)

        # Encoding may drop rows, so a given test mask is narrowed to the rest, and a fraction is drawn only afterwards.
        rows = rows_of(table, self.declaration, roles, frozenset(settings.empty))
        rows = replace(rows, file_rows=labelled[rows.file_rows])
        known = agreement.test if isinstance(agreement.test, float) else test[rows.file_rows]
        lost = tuple(lost_owners(table, rows.table, roles, column, settings))
        test = test_rows(known, rows.labels, rows.table, roles, column, settings, rows.x)

        # Imputation comes after the split, as its values must come from the training rows alone.
        x, columns = impute_missing(rows.x, rows.schema.columns, ~test, settings.path)
        return dataset_of(
            replace(rows, x=x, schema=replace(rows.schema, columns=columns)),
            roles,
            settings,
            test,
            total,
            lost,
            is_random=isinstance(known, float),
        )

    def _read(self, path: Path, errors: ErrorCollector | None = None) -> CellTable:
        settings = self.settings
        table = read_table(path, settings.header, errors, every_row=settings.every_row, version=settings.reading)
        return samples_of(table, settings.reader, settings.every_row)

    def _with_numbers(self, table: CellTable, agreement: AgreedRoles, like: CellTable | None = None) -> CellTable:
        hints = ReadingHints(self.settings.empty, self.settings.decimal, like, self.settings.reader)
        return declared_table(table, self.declaration, agreement.beside, hints)
