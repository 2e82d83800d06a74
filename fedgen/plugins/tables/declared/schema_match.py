"""Checks that the experiment and a schema file agree wherever both describe a column."""

from collections.abc import Collection
from dataclasses import dataclass, replace

from fedgen.errors import SettingError
from fedgen.files.table import CellTable, matching_name
from fedgen.plugins.tables.column_features import with_gap_categories
from fedgen.plugins.tables.declared.schema_file import Declaration, DeclaredColumn
from fedgen.plugins.tables.declared.schema_keys import LEFT_OUT
from fedgen.plugins.tables.inference.column_roles import SHARE, Kind, Roles, TableSettings
from fedgen.plugins.tables.schema import ONE_VALUE

LABELS = {"number": "numbers", "category": "classes", "yes/no": "classes"}
"""The kinds of columns that can be the label, each with the resulting kind of targets."""


@dataclass(frozen=True)
class AgreedRoles:
    """The label, the client and the test column, file or fraction. The columns in `beside` need not be declared."""

    label: str
    kind: Kind
    client: str | None
    test: str | float
    beside: frozenset[str]

    def roles(self, declaration: Declaration, known: Collection[str]) -> Roles:
        columns = [column for column in declaration.columns.values() if column.name not in self.beside]
        test_column = self.test if isinstance(self.test, str) and self.test in known else None
        features = tuple(column.name for column in columns if column.kind and column.name != self.label)
        left_out = {column.name: LEFT_OUT[column.type] for column in columns if column.type in LEFT_OUT}
        categorical = frozenset(column.name for column in columns if column.kind in ("category", "yes/no"))
        return Roles(self.label, test_column, self.client, features, left_out, categorical)


def without_constants(roles: Roles, declaration: Declaration, settings: TableSettings) -> Roles:
    """Drop the features with one possible value, unless the experiment keeps them or there are no others."""
    wanted = {matching_name(name, declaration.columns) for name in (*settings.keep, *settings.categorical)}

    def is_constant(column: DeclaredColumn) -> bool:
        return len(with_gap_categories(column, settings.empty).categories) == 1 and column.missing == "refuse"

    constant = {
        name: ONE_VALUE for name in roles.features if name not in wanted and is_constant(declaration.columns[name])
    }
    features = tuple(name for name in roles.features if name not in constant)
    return replace(roles, features=features, left={**roles.left, **constant}) if features else roles


def with_kept_owners(declaration: Declaration, settings: TableSettings, table: CellTable) -> Declaration:
    """Declare the client column from its cells if the experiment keeps it as a feature, as owners are public."""
    client = matching_name(settings.client or declaration.head.client or "client", table.columns)
    kept = {matching_name(name, table.columns) for name in settings.keep}
    if client not in kept or client not in table.columns or client in declaration.columns:
        return declaration
    owners = DeclaredColumn(client, "category", "category", tuple(sorted({*table.columns[client]})))
    return replace(declaration, columns={**declaration.columns, client: owners})


def match_settings(settings: TableSettings, declaration: Declaration, known: Collection[str]) -> AgreedRoles:
    """Merge the experiment's settings with the schema for the `known` columns, and reject contradictions."""
    _check_lists(settings, declaration)
    if settings.missing != "refuse":
        raise SettingError(
            f'data.dataset.missing = "{settings.missing}" is for all columns, and {declaration.path} says for each '
            "what becomes of missing values; leave it out, and set missing there"
        )
    label, kind = agreed_label(settings, declaration)
    client = _agreed_client(settings, declaration, known)
    test = _agreed_test(settings, declaration)
    _agreed_value("decimal", settings.decimal, declaration.head.decimal, declaration)
    ignored = {matching_name(name, known) for name in settings.ignore}
    with_values = {name for name, column in declaration.columns.items() if column.kind}
    only_roles = {name for name in (client, test) if name and name not in with_values}
    return AgreedRoles(label, kind, client, settings.share if test is None else test, frozenset(ignored | only_roles))


def agreed_label(settings: TableSettings, declaration: Declaration) -> tuple[str, Kind]:
    """Return the column of the label, and the kind of its targets."""
    label = _agreed_value("label", _matching_name(settings.label, declaration), declaration.head.label, declaration)
    if label is None:
        raise SettingError(f"{declaration.path} names no label, and neither does the experiment; add label there")
    column = declaration.columns.get(label)
    if column is None or column.kind not in LABELS or column.missing == "mark":
        raise SettingError(
            f"label = {label!r} is {repr(column.type) if column else 'no column'} in {declaration.path}; expected a "
            "number or a category, which is not missing"
        )
    kind: Kind = "numbers" if column.kind == "number" else "classes"
    if settings.kind == "numbers" and kind == "classes":
        raise SettingError(
            f'data.dataset.kind = "numbers", and {declaration.path} declares the label {label!r} as {column.type!r}; '
            "correct one of them"
        )
    return label, kind


def _agreed_client(settings: TableSettings, declaration: Declaration, known: Collection[str]) -> str | None:
    """Return the column of the owners. By default it is "client", unless that is declared or ignored."""
    client = _agreed_value("client", _matching_name(settings.client, declaration), declaration.head.client, declaration)
    has_default = "client" in known and "client" not in (*declaration.columns, *settings.ignore)
    return "client" if client is None and has_default else client


def _agreed_test(settings: TableSettings, declaration: Declaration) -> str | None:
    """Return the file or column of the test set, or None if a fraction is held out."""
    declared = declaration.head.test
    test = _agreed_value("test", settings.test, declared, declaration)
    if declared is not None and settings.share != SHARE:
        _agreed_value("test", settings.share, declared, declaration)
    column = declaration.columns.get(test or "")
    if column is not None and column.kind:
        raise SettingError(
            f"data.dataset.test = {test!r} cannot be a feature, but {declaration.path} declares it as "
            f"{column.type!r}; remove it from its [columns]"
        )
    return test


def _matching_name(name: str | None, declaration: Declaration) -> str | None:
    return None if name is None else matching_name(name, declaration.columns)


def _agreed_value[T, U](key: str, experiment: T | None, declared: U | None, declaration: Declaration) -> T | U | None:
    """Return the value that either side sets, or raise SettingError if they differ."""
    if experiment is not None and declared is not None and experiment != declared:
        raise SettingError(
            f"data.dataset.{key} = {experiment!r}, and {declaration.path} has {key} = {declared!r}; correct one of "
            "them, or leave it out"
        )
    return declared if experiment is None else experiment


def _check_lists(settings: TableSettings, declaration: Declaration) -> None:
    """Reject columns that the experiment treats differently from the schema."""
    for name in settings.same:
        if matching_name(name, declaration.columns) in declaration.columns:
            raise SettingError(f"data.dataset.same has {name!r}, which {declaration.path} declares; write same there")
    for key, names in (("categorical", settings.categorical), ("ignore", settings.ignore), ("keep", settings.keep)):
        for name in names:
            column = declaration.columns.get(matching_name(name, declaration.columns))
            if not _agrees(key, column):
                raise SettingError(
                    f"data.dataset.{key} has {name!r}, and {declaration.path} "
                    f"{f'declares it as {column.type!r}' if column else 'does not declare it'}; correct one of them"
                )


def _agrees(key: str, column: DeclaredColumn | None) -> bool:
    """Return whether a column may be in that list of the experiment."""
    if column is None or column.type in LEFT_OUT:
        return key == "ignore"
    return key == "keep" or (key == "categorical" and column.kind == "category")
