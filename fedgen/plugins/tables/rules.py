"""Constraints on the rows of a table, such as `when relationship = "Husband" then sex = "Male"`."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import eq, ge, gt, le, lt, ne
from typing import NoReturn

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.amounts import parse_float
from fedgen.basics.arrays import Array
from fedgen.errors import SettingError
from fedgen.plugins.tables.hours import hours_of

Truth = NDArray[np.bool_]
Value = str | float

SIGNS = {"=": eq, "!=": ne, "<": lt, "<=": le, ">": gt, ">=": ge}
WORDS = ("when", "then", "and", "in")
"""The keywords. Columns with these names must be quoted."""

PLAIN = re.compile(r"[^\W\d][\w.-]*")
"""Column names that need no quotes."""


@dataclass(frozen=True)
class Condition:
    """A comparison of a column with an `other` one or with `values`, by an operator of `SIGNS`.

    With several values, "=" holds for any of them and "!=" for none. Comparing with "" tests for a missing value.
    """

    column: str
    sign: str
    other: str | None = None
    values: tuple[Value, ...] = ()

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,) if self.other is None else (self.column, self.other)

    def __str__(self) -> str:
        if self.other is not None:
            return f"{quote_column(self.column)} {self.sign} {quote_column(self.other)}"
        if len(self.values) == 1:
            return f"{quote_column(self.column)} {self.sign} {_format_value(self.values[0])}"
        return f"{quote_column(self.column)} in [{', '.join(map(_format_value, self.values))}]"

    def holds(self, table: Mapping[str, Array]) -> tuple[Truth, Truth]:
        """Return the masks of the rows where it is true and where it is false. Missing cells are in neither."""
        cells = table[self.column]
        if self.values == ("",):
            absent = _missing(cells)
            return (absent, ~absent) if self.sign == "=" else (~absent, absent)
        others = [np.array(value) for value in self.values] if self.other is None else [table[self.other]]
        truths = [_compare_cells(self.sign, cells, other) for other in others]
        return np.logical_or.reduce([true for true, _ in truths]), np.logical_and.reduce([false for _, false in truths])


@dataclass(frozen=True)
class Implication:
    """An implication: rows that satisfy all of `when` must satisfy all of `then`."""

    then: tuple[Condition, ...]
    when: tuple[Condition, ...] = ()

    @property
    def columns(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for condition in (*self.when, *self.then) for name in condition.columns))

    def __str__(self) -> str:
        then = " and ".join(map(str, self.then))
        return f"when {' and '.join(map(str, self.when))} then {then}" if self.when else then

    def broken(self, table: Mapping[str, Array]) -> Truth:
        """Return the mask bool[n] of the violating rows of {column: cells[n]}. A missing cell violates no rule."""
        violating: Truth = np.logical_or.reduce([condition.holds(table)[1] for condition in self.then])
        for condition in self.when:
            violating &= condition.holds(table)[0]
        return violating


def quote_column(column: str) -> str:
    """Format a column name for rules and formulas, in backquotes and with JSON escapes unless it is a plain word."""
    if PLAIN.fullmatch(column) and column not in WORDS:
        return column
    inside = json.dumps(column, ensure_ascii=False)[1:-1].replace('\\"', '"').replace("`", "\\u0060")
    return f"`{inside}`"


def _format_value(value: Value) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else f"{value:.15g}"


def _missing(cells: Array) -> Truth:
    if cells.dtype.kind == "f":
        return np.isnan(cells)
    return cells == "" if cells.dtype.kind == "U" else np.zeros(cells.shape, np.bool_)


def _compare_cells(sign: str, cells: Array, other: Array) -> tuple[Truth, Truth]:
    """Return (true, false) masks, comparing as numbers if one side is numeric, else as durations or as texts."""
    if (cells.dtype.kind == "U") != (other.dtype.kind == "U"):
        cells = _numbers(cells)
        other = _numbers(other)
    elif cells.dtype.kind == "U":
        lengths = hours_of(cells)
        others = hours_of(other)
        if lengths is not None and others is not None:
            return _compare_cells(sign, lengths, others)
    known = ~_missing(cells) & ~_missing(other)
    holds: Truth = SIGNS[sign](cells, other)
    return holds & known, ~holds & known


def _numbers(cells: Array) -> Array:
    """Parse texts as numbers, with NaN for others."""
    if cells.dtype.kind != "U":
        return cells
    distinct, places = np.unique(cells, return_inverse=True)
    return np.array([parse_float(text) for text in distinct.tolist()], np.float64)[places.reshape(cells.shape)]


TOKEN = re.compile(
    r"\s*(?:`(?P<quoted>(?:\\.|[^`\\])*)`|(?P<text>\"(?:\\.|[^\"\\])*\")|(?P<sign>[<>!=]=|[<>=]|[\[\],])"
    r"|(?P<number>[-+]?[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?)(?![\w.])|(?P<word>[^\W\d][\w.-]*))",
    re.DOTALL,
)


def read_rule(text: str) -> Implication:
    """Parse a rule, or raise SettingError at the first invalid token.

    >>> str(read_rule('when relationship in ["Husband", "Wife"] and age==16 then start<=`end of stay`'))
    'when relationship in ["Husband", "Wife"] and age = 16 then start <= `end of stay`'
    """
    tokens = _Tokens(text)
    when: tuple[Condition, ...] = ()
    if tokens.take("when"):
        when = _conditions(tokens)
        tokens.expect("then")
    then = _conditions(tokens)
    if tokens.left:
        tokens.refuse("and, or the end")
    return Implication(then, when)


class _Tokens:
    """The remaining (type, text) tokens of a rule."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.left = [*self._tokenize()]

    def _tokenize(self) -> Iterator[tuple[str, str]]:
        position = 0
        while self.text[position:].strip():
            token = TOKEN.match(self.text, position)
            if token is None:
                self._refuse(self.text[position:].strip(), "a column, a sign, a number or a text in quotation marks")
            assert token.lastgroup is not None
            yield token.lastgroup, token[token.lastgroup]
            position = token.end()

    def take(self, word: str) -> bool:
        """Consume the next token if it is this word or operator, and return whether it was."""
        if not self.left or self.left[0] not in (("word", word), ("sign", word)):
            return False
        del self.left[0]
        return True

    def expect(self, word: str) -> None:
        if not self.take(word):
            self.refuse(word)

    def value(self, sorts: Sequence[str], expected: str) -> tuple[str, str]:
        """Consume the next token, which must have one of these types."""
        if not self.left or self.left[0][0] not in sorts or self.left[0] in {("word", word) for word in WORDS}:
            self.refuse(expected)
        return self.left.pop(0)

    def refuse(self, expected: str) -> NoReturn:
        self._refuse(self.left[0][1] if self.left else "its end", expected)

    def _refuse(self, token: str, expected: str) -> NoReturn:
        raise SettingError(
            f"the rule {self.text!r} has {token!r} where {expected} is expected; write rules as start <= end, or when "
            'relationship = "Husband" then sex = "Male", and names with spaces as `end of stay`'
        )


def _conditions(tokens: _Tokens) -> tuple[Condition, ...]:
    conditions = [_condition(tokens)]
    while tokens.take("and"):
        conditions.append(_condition(tokens))
    return tuple(conditions)


def _condition(tokens: _Tokens) -> Condition:
    column = _name(*tokens.value(("word", "quoted"), "a column"))
    if tokens.take("in"):
        tokens.expect("[")
        values = [_value(*tokens.value(("text", "number"), "a value"))]
        while tokens.take(","):
            values.append(_value(*tokens.value(("text", "number"), "a value")))
        tokens.expect("]")
        return Condition(column, "=", values=tuple(values))
    sign = next((sign for sign in (*SIGNS, "==") if tokens.take(sign)), None)
    if sign is None:
        tokens.refuse("a sign such as = or <=")
    sign = sign.replace("==", "=")
    kind, text = tokens.value(("word", "quoted", "text", "number"), "a value or a column")
    if kind in ("word", "quoted"):
        return Condition(column, sign, other=_name(kind, text))
    return Condition(column, sign, values=(_value(kind, text),))


def _name(kind: str, text: str) -> str:
    return text if kind == "word" else between_backquotes(text)


def between_backquotes(text: str) -> str:
    """Decode the JSON escapes of a backquoted column name."""
    return str(json.loads('"' + text.replace("\\`", "`").replace('"', '\\"') + '"', strict=False))


def _value(kind: str, text: str) -> Value:
    return float(text) if kind == "number" else str(json.loads(text, strict=False))
