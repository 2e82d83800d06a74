"""The keys of a schema file: for each type of column one class, whose fields they are."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar, Literal, TypeAlias

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field

from fedgen.tables import columns as kinds
from fedgen.tables.column_kind import Worded
from fedgen.tables.dates import FORMATS

Bound: TypeAlias = Annotated[float, Field(gt=-3e38, lt=3e38)]


def _as_text(value: object) -> object:
    """Whole numbers are names of categories as they are written."""
    return str(value) if isinstance(value, int) and not isinstance(value, bool) else value


Cell = Annotated[str, BeforeValidator(_as_text)]
Cells = Annotated[tuple[Cell, ...], Field(strict=False)]


def _known(format: str) -> str:
    if format not in FORMATS:
        raise ValueError(", ".join(FORMATS))
    return format


Format = Annotated[str, AfterValidator(_known), Field(description="how the table writes days")]


MissingNumbers = Annotated[
    Literal["refuse", "drop", "mean", "median", "mark"],
    Field(description="cells without a value: an error, rows left out, filled in, or marked by a feature too"),
]


Near = Annotated[
    str | None, Field(description="a formula that the column is close to, of which synthetic rows keep the difference")
]


class Head(BaseModel):
    """The keys beside the columns."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    label: Annotated[str | None, Field(description="column of the labels")] = None
    client: Annotated[str | None, Field(description="column of the owners")] = None
    test: Annotated[str | None, Field(description="column that says train or test")] = None
    decimal: Annotated[Literal[".", ","] | None, Field(description="mark before a fraction")] = None
    rules: Annotated[tuple[str, ...], Field(strict=False, description="what holds in every row")] = ()
    broken: Annotated[Literal["refuse", "drop"], Field(description="rows that break a rule: an error, or left out")] = (
        "refuse"
    )


class Keys(BaseModel):
    """The keys of a column of one type; kind: in `fedgen/tables/columns.py`, "" for one that is left out."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)
    kind: ClassVar[str] = ""


class CellKeys(Keys):
    """Of columns whose cells become features."""

    same: Annotated[
        dict[str, Cell] | Literal["letters"],
        Field(
            description='cells that stand for others, such as { M = "m", 999 = "" }, where "" is no value; or '
            '"letters", where capitals, accents and signs make no difference'
        ),
    ] = {}


class NumberKeys(CellKeys):
    kind = "number"
    range: Annotated[tuple[Bound, Bound] | None, Field(strict=False, description="smallest and largest number")] = None
    usual: Annotated[
        tuple[Bound, Bound] | None,
        Field(strict=False, description="where most numbers lie, by which data.standardise scales them"),
    ] = None
    step: Annotated[float | None, Field(gt=0, description="what all numbers are multiples of, such as 100")] = None
    unit: Annotated[str, Field(description="of the numbers")] = ""
    near: Near = None
    missing: MissingNumbers = "refuse"
    outside: Annotated[
        Literal["refuse", "clip"], Field(description="numbers out of the range: an error, or the nearest in it")
    ] = "refuse"


class FractionKeys(NumberKeys):
    decimals: Annotated[int | None, Field(ge=0, le=15, description="digits behind the mark")] = None


class CategoryKeys(CellKeys):
    kind = "category"
    categories: Annotated[Cells, Field(min_length=1, description="all that there are")]
    missing: Annotated[
        Literal["refuse", "drop", "category"],
        Field(description="cells without a value: an error, rows that are left out, or a category of their own"),
    ] = "refuse"
    outside: Annotated[
        Literal["refuse", "other"], Field(description='further categories: an error, or counted as "other"')
    ] = "refuse"


class YesNoKeys(CellKeys):
    kind = "yes/no"
    categories: Annotated[tuple[Cell, Cell], Field(strict=False, description="how the table writes no, and yes")] = (
        "no",
        "yes",
    )
    missing: MissingNumbers = "refuse"


class WordedKeys(CellKeys):
    """Of kinds whose cells are numbers in words of their own."""

    range: Annotated[
        tuple[str, str] | None, Field(strict=False, description="first and last, as the table writes them")
    ] = None
    step: Annotated[int | None, Field(gt=0, description="minutes in whose steps all times come, such as 15")] = None
    near: Near = None
    missing: MissingNumbers = "refuse"
    outside: Annotated[
        Literal["refuse", "clip"], Field(description="cells out of the range: an error, or the nearest in it")
    ] = "refuse"


class DateKeys(WordedKeys):
    kind = "date"
    format: Format | None = None


class TimeKeys(WordedKeys):
    """Of the day."""

    kind = "date"


class DerivedKeys(Keys):
    source: Annotated[str, Field(alias="from", description="the column that it is computed from")]
    cells: Annotated[dict[str, Cell], Field(min_length=1, description="its cell for each of the other column")]


class FormulaKeys(Keys):
    source: Annotated[str, Field(alias="from", description="a formula of other columns, such as quantity * price")]
    decimals: Annotated[int | None, Field(ge=0, le=15, description="digits behind the mark")] = None
    unit: Annotated[str, Field(description="of the numbers")] = ""


LEFT_OUT = {"identifier": "an identifier", "text": "texts"}
"""Types of columns that are no features -> why."""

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
    """The keys of that type, also of kinds of columns that fedgen has learned since."""
    further = {kind.name for kind in kinds.KINDS if isinstance(kind, Worded)}
    return TYPES.get(type) or (WordedKeys if type in further else None)


def place_of_table(apart: bool) -> str:
    """How to name a table.  apart: whether real participants keep their samples."""
    return f'{"test" if apart else "data.dataset"} = {{ name = "table", path = "..." }}{_file(apart)}'


def place_of_schema(apart: bool) -> str:
    """How to name its schema."""
    return (
        f'test = {{ name = "table", path = "...", schema = "..." }}{_file(apart)}' if apart else "data.dataset.schema"
    )


def _file(apart: bool) -> str:
    return " in the file of --sites" if apart else ""
