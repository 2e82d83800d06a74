"""The draft of a schema file for a table."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.arrays import Array
from fedgen.basics.column_summary import ColumnSummary
from fedgen.errors import SettingError, suggest
from fedgen.files.categories import FEW, MIN_CATEGORY_ROWS
from fedgen.files.numerals import Mark
from fedgen.files.table import CellTable, are_numbers, matching_name, read_table
from fedgen.files.toml_json import toml_entry, toml_key, toml_value
from fedgen.plugins.tables import columns as kinds
from fedgen.plugins.tables.column_kind import ColumnKind, NotationKind, ReadingHints
from fedgen.plugins.tables.columns import CATEGORY, MINUTES
from fedgen.plugins.tables.dates import dates_in, format_of
from fedgen.plugins.tables.drafting.column_types import Cells, ColumnFacts, Keys, Steps, guess_keys, step_of_times
from fedgen.plugins.tables.drafting.implications import SuggestedRule
from fedgen.plugins.tables.drafting.relations import find_relations
from fedgen.plugins.tables.formulas import Formula
from fedgen.plugins.tables.inference.class_labels import with_agreed_classes
from fedgen.plugins.tables.inference.column_roles import default_label, is_identifier
from fedgen.plugins.tables.inference.missing_value_codes import find_sentinels
from fedgen.plugins.tables.inference.reader_versions import CURRENT_READER
from fedgen.plugins.tables.inference.totals import samples_of
from fedgen.plugins.tables.schema import MISSING, CellLookup, Column, Schema

HEADER = """\
# A draft by `fedgen describe`: {rows:,} rows of {name} suggest it. Read it, and correct what is not true of all rows.
# Ranges are rounded and rare categories merged, as they reveal individuals. Share the file without comments.
"""

SAMPLING_THRESHOLD = 20_000
"""The number of distinct cells at or above which only `SAMPLE_SIZE` are used to infer a column's type."""

SAMPLE_SIZE = 1_000

MAX_RELATED_COLUMNS = 150
"""The most features that are searched for formulas and rules, as the time grows with the square of their number."""

MAX_OWNERS = 20
"""The maximum number of owners that a draft lists."""


@dataclass(frozen=True)
class Draft:
    """An unreviewed schema file, with the top-level keys `roles` and the `columns` {name: (keys, comment)}.

    `label_problem` says why no label was chosen, and `owners` is (column, keys) for making the owner a feature.
    """

    name: str
    rows: int
    roles: Keys
    columns: dict[str, tuple[Keys, str]]
    rules: Sequence[SuggestedRule] = ()
    label_problem: str = ""
    owners: tuple[str, Keys] | None = None
    overview: tuple[ColumnSummary, ...] = ()
    has_relations: bool = True

    def __str__(self) -> str:
        lines = [HEADER.format(rows=self.rows, name=self.name)]
        if self.label_problem:
            lines.append(f'# label = "..."  # {self.label_problem}')
        lines += [f"{key} = {toml_value(value)}" for key, value in self.roles.items()]
        if not self.has_relations:
            lines += ["", f"# Formulas and rules are not searched among more than {MAX_RELATED_COLUMNS} columns."]
        if self.rules:
            lines += ["", "# Every row obeys these rules; where a few do not, the rule is a comment.", "rules = ["]
            lines += [*map(_rule_line, self.rules), "]"]
        lines += ["", "[columns]"]
        lines += [toml_entry(name, keys, why) for name, (keys, why) in self.columns.items()]
        if self.owners is not None:
            name, keys = self.owners
            line = f"{toml_key(name)} = {toml_value(keys)}"
            lines += ["# Uncomment this line to make the owner a feature:", f"# {line}"]
        return "\n".join(lines) + "\n"


def draft_schema(
    path: Path, label: str | None = None, client: str | None = None, decimal: Mark | None = None, header: bool = True
) -> Draft:
    """Draft the schema of a table file. The arguments are those of the data set `table`."""
    return draft_of(samples_of(read_table(path, header), CURRENT_READER), path, label, client, decimal)


def draft_of(
    raw: CellTable, path: Path, label: str | None = None, client: str | None = None, decimal: Mark | None = None
) -> Draft:
    """Draft the schema of a table of text cells."""
    label = _column_named(label, raw, path)
    client = _column_named(client or ("client" if "client" in raw.columns else None), raw, path)
    if label is not None and label == client:
        raise SettingError(f"column {label!r} cannot have both the labels and the owners; name another one")
    raw, _ = with_agreed_classes(raw, label or [*raw.columns][-1], agreed=None)

    # 1. Parse the distinct cells of each column. The columns of the owner and of the split get no declaration.
    cells = {name: Cells.of(column, MISSING) for name, column in raw.columns.items()}
    named = {name for name in (label, client) if name}
    table, ambiguous_dates = _read(raw, cells, named, decimal)
    test = next((name for name, column in cells.items() if name not in named and _is_split(column)), None)
    numbers = {name: replace(column, names=tuple(table.columns[name])) for name, column in cells.items()}
    sentinels = {name: _count_sentinels(table, name, column, numbers[name]) for name, column in cells.items()}
    facts = {}
    for name, column in cells.items():
        if name in (client, test):
            continue
        texts = raw.columns[name]
        has_notation = table.kinds.get(name, CATEGORY.name) != CATEGORY.name  # distinct dates are no identifiers
        facts[name] = ColumnFacts(
            name=name,
            cells=numbers[name].without(sentinels[name]),
            raw=column.without(sentinels[name] if name in table.kinds else ()),
            kind=table.kinds.get(name, ""),
            unit=table.units.get(name, ""),
            is_identifier=name in table.hidden or (not has_notation and is_identifier(name, texts, codes=True)),
            open=name in ambiguous_dates,
        )
    if not facts:
        raise SettingError(f"{path} has no column besides those of the owners or the split; add features and a label")

    # 2. Choose the label, and guess the type of each column.
    label_problem = ""
    if label is None:
        label, label_problem = _guess_label(table, facts, path)
    if label in facts and label not in table.kinds and len(facts[label].cells.known) <= FEW:
        facts[label] = replace(facts[label], cells=numbers[label])  # no class is taken for a missing-value code
        del sentinels[label]
    columns = {name: guess_keys(fact, name == label) for name, fact in facts.items()}
    for name, rows_by_sentinel in sentinels.items():
        if rows_by_sentinel and name in columns:
            columns[name] = _with_sentinels(*columns[name], rows_by_sentinel)

    # 3. A column that follows exactly from others becomes derived, and one that nearly does gets the key `near`.
    features = {name: fact for name, fact in facts.items() if name != label}
    has_relations = len(features) <= MAX_RELATED_COLUMNS
    relations = find_relations(features if has_relations else {}, {name: keys for name, (keys, _) in columns.items()})
    for name, keys in relations.derived.items():
        if "cells" in keys and _has_rare_values(columns[name][0], facts[name].cells):  # which the lookup would name
            continue
        columns[name] = keys, f"follows from {keys['from']} in all {len(raw.places):,} rows"
    for name, formula in relations.approximate.items():
        keys, comment = columns[name]
        columns[name] = {**keys, "near": str(formula)}, comment

    # 4. Collect the top-level keys that are set, and summarise every column of the file.
    roles = {"label": label, "client": client, "test": test, "decimal": table.decimal if table.decimal == "," else None}
    set_roles = {key: value for key, value in roles.items() if value}
    overview = tuple(
        facts[name].summary(columns[name][0], name == label)
        if name in facts
        else ColumnSummary(name, "owner" if name == client else "train or test")
        for name in raw.columns
    )
    owners = _owners(client, cells)
    return Draft(
        path.name, len(raw.places), set_roles, columns, relations.rules, label_problem, owners, overview, has_relations
    )


def _has_rare_values(keys: Keys, cells: Cells) -> bool:
    if keys["type"] in ("category", "yes/no"):
        return keys.get("outside") == "other"
    return bool((cells.counts[~cells.missing] < MIN_CATEGORY_ROWS).any())


def _guess_label(table: CellTable, facts: Mapping[str, ColumnFacts], path: Path) -> tuple[str | None, str]:
    """Return the column that a run would take for its classes and "", or else None and the reason."""
    candidates = {name: fact.cells.column for name, fact in facts.items() if name not in table.hidden}
    dated = {name for name, kind in table.kinds.items() if kind == "date"}
    try:
        return default_label(candidates, "classes", path.name, dated), ""
    except SettingError as error:  # only its reason applies to a draft, not its key and its remedy
        reason = str(error).partition(" is not set, and ")[2].partition(";")[0]
        return None, f"name it: {reason}"


def _with_sentinels(keys: Keys, comment: str, rows_by_sentinel: Mapping[str, int]) -> tuple[Keys, str]:
    """Declare a column's missing-value codes as other spellings of an empty cell."""
    shown = " and ".join(f"{sentinel} in {rows:,} rows" for sentinel, rows in rows_by_sentinel.items())
    return {**keys, "same": dict.fromkeys(rows_by_sentinel, "")}, f"{comment}; {shown} is treated as missing"


def _count_sentinels(table: CellTable, name: str, written: Cells, numbers: Cells) -> Mapping[str, int]:
    """Count a column's missing-value codes, given its cells as written and as parsed."""
    if name not in table.kinds:
        return find_sentinels(numbers.rows_by_name, MISSING)
    return {mark: written.rows_by_name[mark] for mark in table.no_answers.get(name, ())}


def _owners(client: str | None, cells: Mapping[str, Cells]) -> tuple[str, Keys] | None:
    """Return the declaration of the owner column as a feature, if there are few owners."""
    if client is None or len(cells[client].names) > MAX_OWNERS or cells[client].missing.any():
        return None
    return client, {"type": "category", "categories": sorted(cells[client].names)}


def _rule_line(suggestion: SuggestedRule) -> str:
    """Format a rule as a TOML list item, in quotes that need no escapes if possible."""
    text = str(suggestion.rule)
    quoted = f"'{text}'" if "'" not in text and text.isprintable() else toml_value(text)
    if suggestion.broken:
        return f"  # {quoted},  # {suggestion.broken:,} of {suggestion.rows:,} rows break it"
    return f"  {quoted},  # {suggestion.rows:,} rows"


SPLITS = ({"train", "test"}, {"training", "test"})


def _is_split(column: Cells) -> bool:
    """Return whether the cells of a column, in any letter case, are exactly the words of one of the `SPLITS`."""
    return {cell.lower() for cell in column.names} in SPLITS


def _column_named(name: str | None, table: CellTable, path: Path) -> str | None:
    if name is None:
        return None
    column = matching_name(name, table.columns)
    if column not in table.columns:
        raise SettingError(f"{path} has no column {name!r}; {suggest(name, table.columns)}")
    return column


def _read(
    raw: CellTable, cells: Mapping[str, Cells], apart: Collection[str], decimal: Mark | None
) -> tuple[CellTable, set[str]]:
    """Parse the distinct cells of each column, and return them with the names of the ambiguous date columns."""
    hints = ReadingHints(MISSING, decimal)
    table = replace(raw, columns={name: each.names for name, each in cells.items()})
    table = kinds.with_codes(table, table.columns, MISSING)
    ambiguous = set[str]()
    for kind in kinds.KINDS:
        names = [
            name for name in table.columns if name not in table.kinds and (kind.parses_all_columns or name not in apart)
        ]
        for group in [[name] for name in names] if isinstance(kind, NotationKind) else [names]:
            try:
                table = _parse_as(kind, table, group, hints)
            except SettingError:
                if kind.name != "date":
                    kind.read(raw, group, hints)  # fails again, with the line of the file in its message
                    raise
                table = _parse_with_first_format(table, group[0])
                ambiguous.update(group)
    return table, ambiguous


def _parse_as(kind: ColumnKind, table: CellTable, names: Sequence[str], hints: ReadingHints) -> CellTable:
    """Apply `kind.read`, first trying a subset of columns with many distinct cells to see whether it changes any."""
    large_columns = {
        name: cells for name, cells in table.columns.items() if name in names and len(cells) >= SAMPLING_THRESHOLD
    }
    sampled = {name: cells[:: len(cells) // SAMPLE_SIZE] for name, cells in large_columns.items()}
    parsed = kind.read(replace(table, columns={**table.columns, **sampled}), names, hints)
    unchanged = {name for name, cells in sampled.items() if parsed.columns[name] is cells}
    unchanged -= {name for name in unchanged if are_numbers(sampled[name]) and not are_numbers(large_columns[name])}
    if len(unchanged) < len(large_columns):
        still_sampled = {name: sampled[name] for name in unchanged}
        parsed = kind.read(replace(table, columns={**table.columns, **still_sampled}), names, hints)
    return replace(parsed, columns={**parsed.columns, **{name: large_columns[name] for name in unchanged}})


def _parse_with_first_format(table: CellTable, name: str) -> CellTable:
    """Parse an ambiguous date column with the first format that fits."""
    cells = {cell for cell in {*table.columns[name]} if cell.lower() not in MISSING}
    dates = dates_in(cells, format_of(cells, name)[0], name)
    column = [repr(dates.values[cell]) if cell in dates.values else cell for cell in table.columns[name]]
    return replace(
        table,
        columns={**table.columns, name: column},
        units={**table.units, name: dates.unit},
        kinds={**table.kinds, name: "date"},
    )


MIN_ON_GRID = 0.95
"""The fraction of rows that must lie on a grid for the others to be rounded to it."""


def suggested_schema(schema: Schema, x: Array) -> Schema:
    """Add the formulas, steps and rules that unscaled x[s, d] suggests. Derived columns keep their features."""
    facts = {column.name: _column_facts(column, x) for column in schema.columns if column.role == "feature"}
    keys = {column.name: _schema_keys(column, facts[column.name]) for column in schema.columns if column.name in facts}
    relations = find_relations(facts, keys)
    columns = []
    for column in schema.columns:
        if column.name in relations.derived:
            column = _as_derived(column, relations.derived[column.name])
        elif column.kind == "number" and column.name in facts:
            column = _infer_step(column, facts[column.name])
        elif column.unit in MINUTES and column.decimals == 1 and column.name in facts:
            column = _infer_time_step(column, facts[column.name])
        columns.append(replace(column, near=relations.approximate.get(column.name)))
    rules = tuple(suggestion.rule for suggestion in relations.rules if not suggestion.broken)
    return replace(schema, columns=tuple(columns), rules=rules)


def _column_facts(column: Column, x: Array) -> ColumnFacts:
    """Reconstruct a column's profile from its features."""
    features = x[:, column.first : column.first + column.width].astype(np.float64)
    has_notation = column.kind not in ("number", "category", "yes/no")
    if column.kind == "category":
        names = column.categories
        codes = features.argmax(1)
    else:
        values = features[:, 0] if has_notation or column.decimals is None else features[:, 0].round(column.decimals)
        values = np.where(features[:, 1] > 0.5, np.nan, values) if column.gaps else values
        distinct, codes = np.unique(values, return_inverse=True)
        names = tuple("" if value != value else repr(value) for value in distinct.tolist())
        if column.kind == "yes/no":
            names = tuple(name and column.categories[name == "1.0"] for name in names)
    counts = np.bincount(codes, minlength=len(names))
    cells = Cells(names, codes.astype(np.int64), counts, np.array([not name for name in names]))
    return ColumnFacts(column.name, cells, cells, column.kind if has_notation else "", column.unit)


def _infer_step(column: Column, facts: ColumnFacts) -> Column:
    """Set the step of the grid on which nearly all of a column's numbers lie."""
    known = ~np.isnan(facts.cells.numbers)
    values = facts.cells.numbers[known]
    digits = column.decimals or 0
    counts = facts.cells.counts[known]
    steps = Steps.of(values, digits, int(counts.sum())) or Steps.of_most(values, digits, counts, MIN_ON_GRID)
    if steps is None or column.low is None:
        return column
    return replace(column, step=steps.size, low=steps.from_(column.low))


def _infer_time_step(column: Column, facts: ColumnFacts) -> Column:
    """Set the step, a number of minutes, on which all of a column's times lie."""
    minutes = _known_numbers(facts) * MINUTES[column.unit]
    fives = 5 * (minutes / 5).round()
    if len(minutes) >= 30 and np.abs(minutes - fives).max() < 1.1:  # float32 holds a date's time to about a minute
        minutes = fives
    times = minutes / MINUTES[column.unit]
    step = step_of_times(facts, times).get("step")
    if not isinstance(step, int):
        return column
    return replace(column, step=step / MINUTES[column.unit], low=float(times.min()), high=float(times.max()))


def _known_numbers(facts: ColumnFacts) -> NDArray[np.float64]:
    numbers = facts.cells.numbers
    return numbers[~np.isnan(numbers)]


def _schema_keys(column: Column, facts: ColumnFacts) -> Keys:
    """Return the keys with which a schema file would declare the column."""
    if column.kind in ("category", "yes/no"):
        return {"type": column.kind, "categories": [*column.categories]}
    ends = _known_numbers(facts)
    span = {"range": [ends.min(), ends.max()]} if len(ends) else {}
    if column.kind != "number":
        timed = column.kind == "date" and column.decimals != 0
        return {"type": "date and time" if timed else column.kind, **span}
    if column.decimals == 0:
        return {"type": "whole number", **span}
    return {"type": "number", **span, **({} if column.decimals is None else {"decimals": column.decimals})}


def _as_derived(column: Column, keys: Keys) -> Column:
    """Turn a column into a derived one, given its keys in a schema file."""
    source = str(keys["from"])
    cells = keys.get("cells")
    if isinstance(cells, Mapping):
        derived = CellLookup(source, tuple((str(name), str(cell)) for name, cell in cells.items()))
        return replace(column, role="derived", derived=derived)
    return replace(column, role="derived", formula=Formula.read(source), low=None, high=None)
