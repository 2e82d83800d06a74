"""Assigns roles to the columns of a table: label, client, test split or feature."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Literal

from fedgen.basics.reading_rules import ReadingRules
from fedgen.errors import ErrorCollector, SettingError, suggest
from fedgen.files.categories import FEW, are_codes, most_categories
from fedgen.files.numerals import Mark
from fedgen.files.table import CellTable, are_numbers, matching_name, number
from fedgen.plugins.tables.inference.reader_versions import READERS, TableReader
from fedgen.plugins.tables.schema import Missing
from fedgen.plugins.tables.value_replacements import Same

WORDS = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|[0-9]+")

ID_WORDS = {"id", "ids", "pid", "fid", "uuid", "guid", "identifier", "mrn", "ssn", "uid", "rowid"}
"""The first or last words of the names of identifier columns."""

ENTITIES = {"patient", "person", "customer", "user", "subject", "participant", "case", "record", "row", "sample"}
ENTITIES |= {"account", "member", "client", "serial", "employee", "student", "visit", "order"}
NUMBERS = {"number", "nr", "no", "num", "key", "index", "code"}
"""Words that mark an identifier after one of `ENTITIES`: a patient number is one, and an atomic number is not."""

ENTITIES |= {"patienten", "personen", "kunden", "fall"}
NUMBERS |= {"id", "nummer"}

ID_NAMES = {
    *("sample", "case", "index", "row", "record", "key", "patient"),
    *("subject", "participant", "idx", "nr", "unnamed 0", "level 0"),
}
"""Complete names of identifier columns."""

PERSONAL_DATA = re.compile(
    r"(phone|telephone|telefon|tel|account|konto|iban|(mobile|card|policy|invoice)(?=.))(number|nummer|nr|no)?"
)
"""Further identifier names, in lower case without blanks, which reader versions 1 and 2 lack."""


def is_identifier(name: str, cells: Sequence[str], codes: bool = False) -> bool:
    """Return whether a column holds identifiers, by its name and its mostly unique integers or texts.

    With `codes`, mostly unique codes, such as postal codes, count too.

    >>> [*map(is_identifier, ("PatientID", "age", "id"), (["17", "4", "9"], ["17", "4", "9"], ["1", "1"]))]
    [True, False, False]
    """
    if codes and is_code_column(name, cells):
        return len({*cells}) > most_categories(len(cells))
    if codes and are_codes(cells):
        return len({*cells}) > max(FEW, len(cells) / 2)
    if not has_identifier_name(name) and not (codes and PERSONAL_DATA.fullmatch("".join(WORDS.findall(name)).lower())):
        return False
    distinct = {*cells}
    many = len(distinct) == len(cells) or len(distinct) > max(FEW, len(cells) / 10)
    return many and all(not number(cell) or float(cell) % 1 == 0 for cell in distinct)


def _restarts(name: str, cells: Sequence[str], files: Sequence[int]) -> bool:
    """Return whether a column holds identifiers that each of the joined files, of so many rows, numbers by itself."""
    if max(files, default=0) < FEW / 2:
        return False
    parts = [cells[first:last] for first, last in pairwise([0, *accumulate(files)])]
    if all(is_identifier(name, part) and len({*part}) == len(part) for part in parts):
        return True
    return is_identifier(name, max(parts, key=len), codes=True) and has_identifier_name(name)


def has_identifier_name(name: str) -> bool:
    words = [word.lower() for word in WORDS.findall(name)]
    if not words:
        return False
    if words[0] == "unnamed":  # pandas' name for a column without one
        return True
    joined = "".join(words)
    of_holder = any(joined == holder + number for holder in ENTITIES for number in NUMBERS) or (
        len(words) > 1 and words[-1] in NUMBERS and words[-2] in ENTITIES
    )
    return bool({words[0], words[-1]} & ID_WORDS) or of_holder or " ".join(words) in ID_NAMES


CODE_WORDS = {"id", "code", "zip", "plz", "postcode", "postal", "ward", "station", "department", "abteilung"}
CODE_WORDS |= {"hospital", "clinic", "klinik", "site", "centre", "center", "district", "bezirk", "region"}
CODE_WORDS |= {"room", "zimmer", "raum", "kostenstelle", "branch", "filiale", "gemeinde", "municipality"}
CODE_WORDS |= {"kanton", "canton", "commune", "npa", "postleitzahl", "blz"}
"""The last words of the names of columns whose integers are codes."""

CATALOGUES = {"icd", "dx", "drg", "cpt", "snomed", "loinc", "ndc", "naics", "nace", "noga", "isco"}
"""The names of code systems whose codes may contain a point."""

ENTRY = re.compile(r"[A-Z]?[0-9]+(\.[0-9]+)?")
"""A code of such a system, such as 250.01 or V58.1."""


def is_code_column(name: str, cells: Collection[str]) -> bool:
    """Return whether a column's name and cells show that its numbers are category codes, such as of wards.

    >>> is_code_column("ward_id", ["17", "4"]), is_code_column("wards", ["17", "4"])
    (True, False)
    """
    words = [word.lower() for word in WORDS.findall(name)]
    last = [word for word in words if not word.isdecimal() and word not in ("code", "cm")][-1:]
    if CATALOGUES.intersection(last):
        return all(map(ENTRY.fullmatch, cells))
    return bool(words) and words[-1] in CODE_WORDS and all(map(str.isdecimal, cells))


Kind = Literal["classes", "numbers"]

NAMES = {"label", "labels", "target", "class", "outcome", "diagnosis", "y", "klasse", "ziel"}
NAMES |= {"diagnose", "survived", "churn", "readmitted", "species"}
"""Common names of the label column."""

AGES = {"age", "ages", "alter", "birth", "born", "geburtsdatum", "year", "years"}
"""Names of columns that are usually inputs and seldom labels."""


def default_label(columns: Mapping[str, Sequence[str]], kind: Kind, where: str, dated: Collection[str] = ()) -> str:
    """Return the last column, or raise SettingError with better candidates if it is an implausible label."""
    last = [*columns][-1]
    objection = _objection_to_label(last, columns[last], kind, dated)
    named_like_labels = [name for name in columns if name != last and _has_label_name(name)]
    if not objection and (not named_like_labels or _has_label_name(last)):
        return last
    plausible = [name for name in columns if name != last and not _objection_to_label(name, columns[name], kind, dated)]
    named = [name for name in named_like_labels if name in plausible]
    if not objection and not named:
        return last
    objection = objection or "is not named like a label"
    candidates = named or sorted(plausible, key=lambda name: len({*columns[name]}))
    suggestions = "".join(f"label = {name!r} or " for name in candidates[:4])
    kind_hint = "" if kind == "numbers" else ', with kind = "numbers" to predict numbers'
    raise SettingError(
        f"{where}: data.dataset.label is not set, and the last column {last!r} {objection}; set {suggestions}"
        f"label = {last!r} where it has the labels{kind_hint}"
    )


def _has_label_name(name: str) -> bool:
    return bool({word.lower() for word in WORDS.findall(name)} & NAMES)


def _objection_to_label(name: str, cells: Sequence[str], kind: Kind, dated: Collection[str]) -> str:
    """Return why a column is an implausible label, or ""."""
    distinct = {*cells}
    if name in dated:
        return "has dates"
    if len(distinct) == 1:
        return f"has {cells[0]!r} in every row"
    if is_identifier(name, cells):
        return "has identifiers"
    numeric = are_numbers(distinct)
    if kind == "numbers":
        return "" if numeric or are_numbers(distinct - {""}) else "has texts"
    many = len(distinct) > max(FEW, len(cells) / 50)
    if many and (numeric or len(distinct) > len(cells) / 2):
        return f"has {len(distinct):,} different {'numbers' if numeric else 'texts'}"
    if {word.lower() for word in WORDS.findall(name)} & AGES and numeric:
        return "has ages or years"
    return ""


SHARE = 0.2
"""The default test fraction."""


@dataclass(frozen=True)
class TableSettings:
    """The parameters of the data set `table`. `test` is a column or a file; without it, `share` is drawn."""

    path: str
    label: str | None
    kind: Kind
    client: str | None
    test: str | None
    categorical: tuple[str, ...]
    ignore: tuple[str, ...]
    keep: tuple[str, ...]
    empty: tuple[str, ...]
    share: float = SHARE
    missing: Missing = "refuse"
    decimal: Mark | None = None
    header: bool = True
    reading: int = 6
    same: Mapping[str, Same] = field(default_factory=dict)
    every_row: bool = False

    @property
    def reader(self) -> TableReader:
        return READERS[self.reading]


@dataclass(frozen=True)
class Roles:
    """The roles of a table's columns. The client column may be a feature too.

    `left` maps automatically dropped columns to the reason. `named` holds the columns that the experiment names,
    and `with_all_categories` those that it names in both `categorical` and `keep`.
    """

    label: str
    test: str | None
    client: str | None
    features: tuple[str, ...]
    left: Mapping[str, str] = field(default_factory=dict)
    categorical: frozenset[str] = frozenset()
    named: frozenset[str] = frozenset()
    same: Mapping[str, Same] = field(default_factory=dict)
    with_all_categories: frozenset[str] = frozenset()

    @property
    def used(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((self.label, *([] if self.client is None else [self.client]), *self.features)))


def roles_of(table: CellTable, settings: TableSettings) -> Roles:
    """Assign the roles, or raise SettingError for unknown columns or if none can be the label."""
    known = table.columns
    unknown_columns(table, settings).check()

    # 1. Translate the names in the settings to the table's spelling. `test` may name a file instead of a column.
    label, client = (None if name is None else matching_name(name, known) for name in (settings.label, settings.client))
    categorical, ignore, keep = (
        {matching_name(name, known) for name in names}
        for names in (settings.categorical, settings.ignore, settings.keep)
    )
    test = settings.test if settings.test is None or settings.test in known else matching_name(settings.test, known)
    test = test if test in known else None
    client = client or ("client" if "client" in known and "client" not in ignore else None)

    # 2. Hidden and empty columns are left out, unless the experiment names them.
    named = {label, *categorical, *keep}
    left_out = {name: "an index that pandas hides" for name in known if name in table.hidden - named}
    left_out |= {name: "no value" for name in known if name not in named and _is_empty(table, name, settings.empty)}
    others = [name for name in known if name not in (test, client, *ignore, *left_out)]
    if "" in others:
        raise SettingError(
            f'{settings.path}: column {[*known].index("") + 1} has no name; name it, or set ignore = [""]'
        )

    # 3. One of the other columns is the label, and the rest are features. The client column is one only with `keep`.
    if label is None and others:
        names = {name: known[name] for name in others}
        label = default_label(names, settings.kind, settings.path, _of_kind(table, "date"))
    if label not in others:
        raise SettingError(
            f"{settings.path}: column {label!r} has the labels, so it cannot be ignored or be the client or test column"
        )
    kept_client = client if client in keep else None
    used = tuple(name for name in known if name != label and (name in others or name == kept_client))
    if not used:
        raise SettingError(
            f"{settings.path} has no column beside {label!r} that is a feature; expected columns separated by commas, "
            "semicolons or tabs, the last one with the labels"
        )

    # 4. Identifiers are left out too, as a model could only memorise them. They include mostly unique codes, such as
    # postal codes, and numbers that start again in each client's file, except under the readings of old runs.
    codes = settings.reader.extra_checks
    files = table.file_rows if ReadingRules(settings.reading).compares_client_files else ()
    identifiers = {
        name: "an identifier"
        for name in used
        if name not in named and (is_identifier(name, known[name], codes) or _restarts(name, known[name], files))
    }
    if len(identifiers) < len(used):  # otherwise they are the only features
        left_out |= identifiers

    features = tuple(name for name in used if name not in left_out)
    reasons = {name: why for name, why in left_out.items() if name and name not in (test, client, *ignore)}
    return Roles(
        label,
        test,
        client,
        features,
        reasons,
        frozenset({*categorical, *(name for name in keep if name == client), *_of_kind(table, "category")}),
        frozenset(name for name in named if name is not None),
        {matching_name(name, known): same for name, same in settings.same.items()},
        frozenset(categorical & keep),
    )


def _of_kind(table: CellTable, kind: str) -> set[str]:
    return {name for name, known in table.kinds.items() if known == kind}


def unknown_columns(table: CellTable, settings: TableSettings) -> ErrorCollector:
    """Collect an error for each column that the experiment names and the table lacks."""
    single = {"label": [settings.label], "client": [settings.client]}
    lists: dict[str, Iterable[str]] = {"categorical": settings.categorical, "ignore": settings.ignore}
    lists |= {"keep": settings.keep, "same": settings.same}
    return ErrorCollector(
        *(
            f"data.dataset.{key}: {settings.path} has no column {name!r}; {suggest(name, table.columns)}"
            for key, names in {**single, **lists}.items()
            for name in names
            if name is not None and matching_name(name, table.columns) not in table.columns
        )
    )


def _is_empty(table: CellTable, name: str, empty: tuple[str, ...]) -> bool:
    return all(cell.lower() in empty for cell in table.columns[name])
