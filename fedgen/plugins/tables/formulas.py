"""Formulas that compute a column of a table from others: `total = quantity * price`."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from math import prod

import numpy as np
from numpy.typing import NDArray

from fedgen.errors import SettingError
from fedgen.plugins.tables.rules import between_backquotes, quote_column

Powers = tuple[tuple[str, int], ...]
"""The (column, exponent) pairs of a product, in written order; empty for a constant."""

TOKEN = re.compile(
    r"\s*(?:`(?P<quoted>(?:\\.|[^`\\])*)`|(?P<sign>[-+*/()])|(?P<number>[0-9]+(?:\.[0-9]*)?(?:[eE][-+]?[0-9]+)?)(?![\w.])"
    r"|(?P<word>[^\W\d][\w.-]*))",
    re.DOTALL,
)

ASCII_OPERATORS = str.maketrans({"×": "*", "·": "*", "−": "-", "÷": "/"})

MAX_TERMS = 100


@dataclass(frozen=True)
class Formula:
    """A sum of products of columns: terms {powers of columns: factor}.

    >>> formula = Formula.read("quantity * price - discount")
    >>> str(formula), formula.columns
    ('quantity * price - discount', ('quantity', 'price', 'discount'))
    """

    terms: tuple[tuple[Powers, float], ...]

    @classmethod
    def read(cls, text: str) -> Formula:
        """Parse a formula, or raise SettingError at the first invalid token."""
        return cls(tuple(_Parser(text).whole().items()))

    @classmethod
    def sum_of(cls, factors: Mapping[str, float]) -> Formula:
        """Build a linear combination of columns."""
        terms: dict[Powers, float] = {((name, 1),): factor for name, factor in factors.items()}
        return cls(tuple(terms.items()))

    @property
    def columns(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(name for powers, _ in self.terms for name, _ in powers))

    @property
    def multiplies(self) -> bool:
        """Whether there is no constant term."""
        return all(powers for powers, _ in self.terms)

    def __call__(self, amounts: Mapping[str, NDArray[np.float64]]) -> NDArray[np.float64]:
        """Evaluate the formula on {column: values[n]}, with NaN for missing inputs and for division by 0."""
        with np.errstate(all="ignore"):
            parts = [
                factor * np.prod([amounts[name] ** float(power) for name, power in powers], axis=0)
                for powers, factor in self.terms
            ]
            total = np.asarray(np.sum(np.broadcast_arrays(*parts), axis=0), np.float64)
        return np.where(np.isfinite(total), total, np.nan)

    def __str__(self) -> str:
        terms = sorted(self.terms, key=lambda term: (term[1] < 0, not term[0]))  # "2024 - birth_year"
        parts = []
        for powers, factor in terms:
            sign = " - " if factor < 0 else " + "
            parts.append(f"{sign}{_product(powers, abs(factor))}")
        text = "".join(parts)
        return text[3:] if text.startswith(" +") else f"-{text[3:]}"


def _product(powers: Powers, factor: float) -> str:
    above = [quote_column(name) for name, power in powers for _ in range(power)]
    below = [quote_column(name) for name, power in powers for _ in range(-power)]
    if factor != 1 or not above:
        above.append(f"{factor:.12g}")
    return " / ".join([" * ".join(above), *below])


class _Parser:
    """A recursive-descent parser. Sums are {powers: coefficient}."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.tokens: list[tuple[str, str]] = []
        position = 0
        plain = text.translate(ASCII_OPERATORS)
        while plain[position:].strip():
            token = TOKEN.match(plain, position)
            if token is None or token.lastgroup is None:
                raise self._error(plain[position:].strip())
            self.tokens.append((token.lastgroup, token[token.lastgroup]))
            position = token.end()

    def whole(self) -> dict[Powers, float]:
        terms = self._sum()
        if self.tokens or not terms:
            raise self._error(self.tokens[0][1] if self.tokens else "0")
        return terms

    def _error(self, token: str) -> SettingError:
        return SettingError(
            f"the formula {self.text!r} has {token!r} in an unexpected position; write formulas as quantity * price or "
            "net * 1.19, with spaces around operators, and names with spaces as `net amount`"
        )

    def _accept(self, *signs: str) -> str:
        """Consume and return the next token if it is one of these operators, or else return ""."""
        if self.tokens and self.tokens[0][0] == "sign" and self.tokens[0][1] in signs:
            return self.tokens.pop(0)[1]
        return ""

    def _sum(self) -> dict[Powers, float]:
        terms: dict[Powers, float] = {}
        sign = self._accept("+", "-") or "+"
        while sign:
            for powers, factor in self._products().items():
                terms[powers] = terms.get(powers, 0.0) + (factor if sign == "+" else -factor)
            sign = self._accept("+", "-")
        return {powers: factor for powers, factor in terms.items() if factor}

    def _products(self) -> dict[Powers, float]:
        terms = self._operand()
        while sign := self._accept("*", "/"):
            other = self._operand()
            if sign == "/":
                other = self._inverse(other)
            if len(terms) * len(other) > MAX_TERMS:
                raise self._error(sign)
            multiplied: dict[Powers, float] = {}
            for (first, factor), (second, another) in product(terms.items(), other.items()):
                powers = _multiply_powers(first, second)
                multiplied[powers] = multiplied.get(powers, 0.0) + factor * another
            terms = multiplied
        return terms

    def _inverse(self, terms: dict[Powers, float]) -> dict[Powers, float]:
        if len(terms) != 1:
            raise self._error("/")
        ((powers, factor),) = terms.items()
        return {tuple((name, -power) for name, power in powers): 1 / factor}

    def _operand(self) -> dict[Powers, float]:
        if self._accept("("):
            terms = self._sum()
            if not self._accept(")"):
                raise self._error(self.tokens[0][1] if self.tokens else "its end")
            return terms
        kind, token = self.tokens.pop(0) if self.tokens else ("sign", "its end")
        if kind == "sign":
            raise self._error(token)
        if kind == "number":
            return {(): float(token)} if float(token) else {}
        return {((between_backquotes(token) if kind == "quoted" else token, 1),): 1.0}


def _multiply_powers(first: Powers, second: Powers) -> Powers:
    powers = dict(first)
    for name, power in second:
        powers[name] = powers.get(name, 0) + power
    return tuple((name, power) for name, power in powers.items() if power)


def bounds(formula: Formula, of: Mapping[str, tuple[float, float]]) -> tuple[float, float]:
    """Return bounds on a formula's value by interval arithmetic, given the bounds of its columns.

    >>> bounds(Formula.read("2 * a - b"), {"a": (0, 5), "b": (1, 3)})
    (-3.0, 9.0)
    """
    low = high = 0.0
    for powers, factor in formula.terms:
        ends = [factor * prod(ends) for ends in product(*(_powers_of(of[name], power) for name, power in powers))]
        low += min(ends)
        high += max(ends)
    return low, high


def _powers_of(ends: tuple[float, float], power: int) -> tuple[float, ...]:
    """Raise a column's bounds, and 0 if it lies between them, to a power."""
    inside = (0.0,) if ends[0] < 0 < ends[1] and power > 0 else ()
    return tuple(end**power if end or power > 0 else np.inf for end in (*ends, *inside))
