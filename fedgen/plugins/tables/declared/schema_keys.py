"""The keys of a schema file, with one class for each column type."""

from collections.abc import Mapping
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field

from fedgen.plugins.tables import columns as kinds
from fedgen.plugins.tables.column_kind import NotationKind
from fedgen.plugins.tables.dates import FORMATS

Bound = Annotated[float, Field(gt=-3e38, lt=3e38)]


def _as_text(value: object) -> object:
    return str(value) if isinstance(value, int) and not isinstance(value, bool) else value


Cell = Annotated[str, BeforeValidator(_as_text)]
Cells = Annotated[tuple[Cell, ...], Field(strict=False)]


def _check_format(format: str) -> str:
    if format not in FORMATS:
        raise ValueError(", ".join(FORMATS))
    return format


Format = Annotated[str, AfterValidator(_check_format), Field(description="date format of the table")]


MissingNumbers = Annotated[
    Literal["refuse", "drop", "mean", "median", "mark"],
    Field(description="missing values: raise an error, drop the row, impute, or impute and add an indicator feature"),
]


Near = Annotated[
    str | None, Field(description="a formula that approximates the column; synthetic rows model the residual")
]


class SchemaHead(BaseModel):
    """The top-level keys of a schema file."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    label: Annotated[str | None, Field(description="label column")] = None
    client: Annotated[str | None, Field(description="column that names each row's client")] = None
    test: Annotated[str | None, Field(description="column with the values train and test")] = None
    decimal: Annotated[Literal[".", ","] | None, Field(description="decimal separator")] = None
    rules: Annotated[tuple[str, ...], Field(strict=False, description="constraints that every row satisfies")] = ()
    broken: Annotated[
        Literal["refuse", "drop"], Field(description="rows that violate a rule: raise an error, or drop them")
    ] = "refuse"


class Keys(BaseModel):
    """The keys of a column type. `kind` is one of `tables/columns.py`, or "" for a column that is left out."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)
    kind: ClassVar[str] = ""


class CellKeys(Keys):
    """The keys of columns whose cells become features."""

    same: Annotated[
        dict[str, Cell] | Literal["letters"],
        Field(
            description='value replacements, such as { M = "m", 999 = "" }, where "" is a missing value; or "letters" '
            "to ignore case, accents and punctuation"
        ),
    ] = {}


class NumberKeys(CellKeys):
    kind = "number"
    range: Annotated[tuple[Bound, Bound] | None, Field(strict=False, description="minimum and maximum")] = None
    usual: Annotated[
        tuple[Bound, Bound] | None,
        Field(strict=False, description="typical range, by which data.standardise scales the numbers"),
    ] = None
    step: Annotated[float | None, Field(gt=0, description="step of which all numbers are multiples, such as 100")] = (
        None
    )
    unit: Annotated[str, Field(description="unit of the numbers")] = ""
    near: Near = None
    missing: MissingNumbers = "refuse"
    outside: Annotated[
        Literal["refuse", "clip"], Field(description="numbers out of range: raise an error, or clip them")
    ] = "refuse"


class FractionKeys(NumberKeys):
    decimals: Annotated[int | None, Field(ge=0, le=15, description="number of decimal places")] = None


class CategoryKeys(CellKeys):
    kind = "category"
    categories: Annotated[Cells, Field(min_length=1, description="all categories")]
    missing: Annotated[
        Literal["refuse", "drop", "category"],
        Field(description="missing values: raise an error, drop the row, or use a separate category"),
    ] = "refuse"
    outside: Annotated[
        Literal["refuse", "other"], Field(description='undeclared categories: raise an error, or count them as "other"')
    ] = "refuse"


class YesNoKeys(CellKeys):
    kind = "yes/no"
    categories: Annotated[tuple[Cell, Cell], Field(strict=False, description="the values for no and for yes")] = (
        "no",
        "yes",
    )
    missing: MissingNumbers = "refuse"


class NotationKeys(CellKeys):
    """The keys of columns of dates, times or durations."""

    range: Annotated[
        tuple[str, str] | None, Field(strict=False, description="first and last value, in the table's format")
    ] = None
    step: Annotated[int | None, Field(gt=0, description="step of the times in minutes, such as 15")] = None
    near: Near = None
    missing: MissingNumbers = "refuse"
    outside: Annotated[
        Literal["refuse", "clip"], Field(description="values out of range: raise an error, or clip them")
    ] = "refuse"


class DateKeys(NotationKeys):
    kind = "date"
    format: Format | None = None


class TimeKeys(NotationKeys):
    """The keys of times of day."""

    kind = "date"


class DerivedKeys(Keys):
    source: Annotated[str, Field(alias="from", description="column from which it is computed")]
    cells: Annotated[dict[str, Cell], Field(min_length=1, description="its value for each value of the source column")]


class FormulaKeys(Keys):
    source: Annotated[str, Field(alias="from", description="a formula of other columns, such as quantity * price")]
    decimals: Annotated[int | None, Field(ge=0, le=15, description="number of decimal places")] = None
    unit: Annotated[str, Field(description="unit of the numbers")] = ""


LEFT_OUT = {"identifier": "an identifier", "text": "texts"}
"""The types of columns that are not features, each with its reason."""

TYPES: Mapping[str, type[Keys]] = {
    "number": FractionKeys,
    "whole number": NumberKeys,
    "category": CategoryKeys,
    "yes/no": YesNoKeys,
    "date": DateKeys,
    "date and time": DateKeys,
    "time": TimeKeys,
    "derived": DerivedKeys,
    **dict.fromkeys(LEFT_OUT, Keys),
}


def keys_of(type: str) -> type[Keys] | None:
    """Return the keys of a type, including the `NotationKind` types that are not in `TYPES`."""
    further = {kind.name for kind in kinds.KINDS if isinstance(kind, NotationKind)}
    return TYPES.get(type) or (NotationKeys if type in further else None)


def table_setting(cross_silo: bool) -> str:
    """Return the setting that names a table, in a cross-silo run if `cross_silo` is set."""
    return f'{"test" if cross_silo else "data.dataset"} = {{ name = "table", path = "..." }}{_file(cross_silo)}'


def schema_setting(cross_silo: bool) -> str:
    """Return the setting that names a schema file, in a cross-silo run if `cross_silo` is set."""
    return (
        f'test = {{ name = "table", path = "...", schema = "..." }}{_file(cross_silo)}'
        if cross_silo
        else "data.dataset.schema"
    )


def _file(cross_silo: bool) -> str:
    return " in the file of --sites" if cross_silo else ""
