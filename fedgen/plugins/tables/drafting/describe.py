"""Describes how a run would read a table, and drafts its schema (`fedgen describe`)."""

from dataclasses import dataclass, replace
from pathlib import Path

from fedgen.basics.column_summary import ColumnSummary
from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.files.numerals import Mark
from fedgen.files.table import CellTable, read_table
from fedgen.plugins.tables.declared.schema_keys import LEFT_OUT
from fedgen.plugins.tables.drafting.draft import Draft, draft_of
from fedgen.plugins.tables.inference.reader_versions import CURRENT_READER
from fedgen.plugins.tables.inference.totals import samples_of
from fedgen.plugins.tables.schema import MISSING
from fedgen.plugins.tables.table_source import OwnTable


@dataclass(frozen=True)
class Description:
    """A draft schema, a summary of every column, and warnings, the most serious first."""

    draft: Draft
    overview: tuple[ColumnSummary, ...]
    remarks: tuple[str, ...]


def describe_data(
    path: Path, label: str | None = None, client: str | None = None, decimal: Mark | None = None, header: bool = True
) -> Description:
    """Describe a table file. The arguments are those of the data set `table`."""
    table = samples_of(read_table(path, header), CURRENT_READER)
    draft = draft_of(table, path, label, client, decimal)

    # Load the table as a run would, with the draft's roles. Without a label, the last declared column stands in.
    label = str(draft.roles.get("label") or [*draft.columns][-1])
    is_classification = draft.columns[label][0].get("type") in ("category", "yes/no")
    source = OwnTable(
        path=path.name,
        label=label,
        kind="classes" if is_classification else "numbers",
        client=client,
        test=str(draft.roles["test"]) if "test" in draft.roles else "auto",
        missing="mark",
        ignore=tuple(name for name, (keys, _) in draft.columns.items() if keys.get("type") in LEFT_OUT),
        decimal=decimal,
        header=header,
    )
    data, errors = _load_usable(source, table)

    # Unlike this trial, a run does not ignore free text by itself, so each such column gets a remark.
    texts = [name for name, (keys, _) in draft.columns.items() if keys.get("type") == "text"]
    remarks = [draft.label_problem] if draft.label_problem else []
    remarks += errors
    for name in texts:
        if table.cells_with_value(name, MISSING):
            _, comment = draft.columns[name]
            remarks.append(f"column {name!r} is {comment}; for a run, set ignore = [{name!r}]")

    # The overview shows how the run reads a column, and the draft's guess only where the run has not read it.
    if data is None:
        return Description(draft, draft.overview, tuple(remarks))
    known = {column.name: column for column in data.overview}
    overview = tuple(known.get(column.name, column) for column in draft.overview)
    return Description(draft, overview, (*remarks, *data.remarks))


def _load_usable(source: OwnTable, table: CellTable) -> tuple[Dataset | None, list[str]]:
    """Load the data set without the columns that cause errors, and return it with these errors."""
    errors: list[str] = []
    while True:
        try:
            return source.of(source.with_numbers(table), Path()), errors
        except SettingError as error:
            lines = str(error).splitlines()
            invalid = [name for name in table.columns if any(f"column {name!r}" in line for line in lines)]
            if source.label in invalid or not invalid or {*invalid} <= {*source.ignore}:
                return None, [*errors, *(lines if source.label in invalid or not errors else [])]
            errors += lines
            source = replace(source, ignore=(*source.ignore, *invalid))
