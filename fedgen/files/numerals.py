"""Numbers as people and spreadsheets write them: with a decimal comma, in groups of three digits, or with a unit."""

import re
import unicodedata
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Literal

from fedgen.files.categories import FEW, SIGNS

Mark = Literal[".", ","]

CURRENCY = re.compile(r"^([-+(]?)((?:[A-Z]{1,3})?[€$£¥₹₽₩₺฿]|CHF|EUR|USD|GBP|JPY|Fr\.|Rs\.?|kr\.?) ?")

UNIT = re.compile(r"(?<=[0-9])( [^0-9]+|[^0-9 .,'][^0-9]+|[%°€$£¥ghlmst])$")
"""A unit after a number: a word, or a single letter that is a known unit."""

POWERS = re.compile(r"(?<=[0-9]) ?(?:[x*]? ?10[\^*eE]?[0-9]{1,2} ?/ ?[^0-9]+|[^0-9 .,'+-][^0-9]*[a-zA-Z][23]|m[23])$")
"""A unit with a power, such as kg/m2 or 10^9/l."""

EXPONENT = r"([eE][-+]?[0-9]+)?"

READINGS: Mapping[Mark, re.Pattern[str]] = {
    ".": re.compile(
        rf"[-+]?([0-9]*(\.[0-9]*)?{EXPONENT}|([1-9][0-9]{{0,2}}([, '])[0-9]{{3}}(\5[0-9]{{3}})*"
        r"|[1-9][0-9]?(,[0-9]{2})+,[0-9]{3})(\.[0-9]*)?)"
    ),
    ",": re.compile(rf"[-+]?([0-9]*(,[0-9]*)?{EXPONENT}|[1-9][0-9]{{0,2}}([. '])[0-9]{{3}}(\4[0-9]{{3}})*(,[0-9]*)?)"),
}
"""The pattern of numbers for each decimal mark, with optional thousands separators."""

OPEN = re.compile(r"[-+]?[1-9][0-9]{0,2}([.,])[0-9]{3}")
"""An ambiguous number, whose mark may separate decimals or thousands."""

MOSTLY = 0.9
"""The fraction of numeric cells from which the others count as errors."""

BOUND = re.compile(r"^(?:[<>\u2264\u2265]=?|ca\.|~) ?(?=[-+.,0-9])")
"""The prefix of a censored or approximate laboratory value, such as "<5"."""

MINUS_BEHIND = re.compile(r"^([0-9][0-9.,' ]*)-$")
"""A number below 0, as SAP and mainframes write it."""

SIGN_BEHIND = re.compile(r"^([0-9][0-9.,' ]*[.,][0-9]{2}) ?([-+])(?= |$)")
"""An amount with a trailing sign, which a currency may follow."""

NO_CENTS = re.compile("(?<=[0-9][.,])[-\u2013\u2014]{1,2}(?= |$)")
"""The dash of 12.- francs, which is no minus."""

DIGIT = re.compile("[0-9]")

NINES = re.compile("-?9{2,}|-9")

SOME = 50
"""The number of cells sampled from a long column to reject it quickly as not numeric."""


@dataclass(frozen=True)
class Numerals:
    """A column's number format, with {cell: Python literal} for each possible decimal mark.

    `open` is an ambiguous mark, `unit` the unit of all cells, and `bounds` has censored cells such as "<5".
    """

    readings: Mapping[Mark, Mapping[str, str]]
    open: str = ""
    unit: str = ""
    bounds: frozenset[str] = frozenset()

    @classmethod
    def of(cls, cells: Collection[str]) -> Numerals | None:
        """Infer the format from a column's distinct non-missing cells, or return None if they are not numbers.

        >>> [Numerals.of([cell]).readings for cell in ("1.234,5", "1'000", "12 kg")]
        [{',': {'1.234,5': '1234.5'}}, {'.': {"1'000": '1000'}}, {'.': {'12 kg': '12'}}]
        """
        if len(cells) > SOME**2 and not any(cls.of([cell]) for cell in islice(cells, 0, None, len(cells) // SOME)):
            return None
        plain = {cell: _move_sign(plain_characters(cell)) for cell in cells}
        if numerals := cls._of_plain(plain):
            return numerals
        words = sum(not DIGIT.search(text) for text in plain.values())
        others = {cell: text for cell, text in plain.items() if DIGIT.search(text) and not NINES.fullmatch(text)}
        most_words = (1 - MOSTLY) * len(plain) if len(plain) > FEW else 0  # a few cells are categories
        lack_unit = 1 < len(others) < len(plain) and words <= most_words  # as "none" and 999 do
        return cls._of_plain(others) if lack_unit else None

    @classmethod
    def _of_plain(cls, plain: Mapping[str, str]) -> Numerals | None:
        bounds = frozenset(cell for cell, text in plain.items() if BOUND.match(text))
        if 2 * len(bounds) <= len(plain):
            plain = {cell: BOUND.sub("", text) for cell, text in plain.items()}
        behind = POWERS if all(map(POWERS.search, plain.values())) else UNIT
        units = units_behind(plain.values(), behind)
        if len({*map(str.casefold, units)}) == 1:  # mg and MG
            units = {max(units)}
        return cls.with_units(plain, behind, units, bounds)

    @classmethod
    def with_units(
        cls, plain: Mapping[str, str], behind: re.Pattern[str], after: set[str], bounds: frozenset[str] = frozenset()
    ) -> Numerals | None:
        """Infer the format from {cell: normalised text}, given the units `after` that `behind` has matched."""
        before = {currency[2] if (currency := CURRENCY.match(text)) else "" for text in plain.values()}
        if len(before) > 1 or len(after) > 1:  # prices in several currencies are no numbers
            before = after = {""}
        unit = max(before) or max(after)
        if unit:
            plain = {cell: behind.sub("", CURRENCY.sub(r"\1", text, count=1)) for cell, text in plain.items()}
        if any(text.startswith("(") for text in plain.values()):  # as accountants write what is below 0
            plain = {cell: re.sub(r"^\((.*)\)$", r"-\1", text) for cell, text in plain.items()}
        readings: dict[Mark, Mapping[str, str]] = {}
        for mark, pattern in READINGS.items():
            numeric = {
                cell: text for cell, text in plain.items() if re.search("[0-9]", text) and pattern.fullmatch(text)
            }
            gone = str.maketrans(dict.fromkeys(", '" if mark == "." else ". '", "") | {mark: "."})
            readings[mark] = {cell: text.translate(gone) for cell, text in numeric.items()}
        most = max(map(len, readings.values()))
        if most < MOSTLY * len(plain):
            return None
        readings = {mark: numbers for mark, numbers in readings.items() if len(numbers) == most}
        if len(readings) == 1 or readings["."] == readings[","]:
            return cls(dict([*readings.items()][:1]), unit=unit, bounds=bounds)
        marks = {numeral[1] for text in plain.values() if (numeral := OPEN.fullmatch(text))}
        return cls(readings, marks.pop() if marks else ".", unit, bounds)

    @property
    def decided(self) -> Mark | None:
        """The decimal mark, where the column leaves no doubt and has one."""
        if self.open:
            return None
        mark, numbers = next(iter(self.readings.items()))
        other = "," if mark == "." else "."
        return mark if any("." in text or other in cell for cell, text in numbers.items()) else None


def _move_sign(text: str) -> str:
    """Move a trailing sign to the front.

    >>> [*map(_move_sign, ["50-", "3,00- €", "12.-", "50+"])]
    ['-50', '-3,00 €', '12.00', '50+']
    """
    if "-" not in text and "+" not in text and text.isascii():
        return text
    return MINUS_BEHIND.sub(r"-\1", SIGN_BEHIND.sub(r"\2\1", NO_CENTS.sub("00", text)))


def units_behind(texts: Iterable[str], behind: re.Pattern[str]) -> set[str]:
    return {unit.group().strip() if (unit := behind.search(text)) else "" for text in texts}


def plain_characters(cell: str) -> str:
    """Normalise typographic characters and white space."""
    if cell.isascii():
        return cell
    return " ".join(unicodedata.normalize("NFKC", cell).translate(SIGNS).split())


PAIR = re.compile(
    r"([0-9]+(?:[.,][0-9]+)?)(?: ?(?:[/|;x×*+±'\u2032-]|to|bis|ft) ?| ?[a-zµ]{1,5}\.?,? +| +)([0-9]+(?:[.,][0-9]+)?)"
    r" ?(?:[\"″]|''|[a-zA-Zµ]{1,5})?"
)
"""Two numbers in a cell, such as the blood pressure 130/85, 5 x 4 mm, 5'11" or 3 d 4 h."""


def _has_two_numbers(cell: str) -> bool:
    """Return whether a cell holds two numbers. A range must ascend, and 01-15 may be a code.

    >>> [*map(_has_two_numbers, ["130/85", "20-29", "20-11", "3d 4h", "38+2", "12 kg"])]
    [True, True, False, True, True, False]
    """
    pair = PAIR.fullmatch(cell)
    if pair is None:
        return False
    first, second = (float(number.replace(",", ".")) for number in pair.groups())
    return "-" not in cell or (first < second and not cell.startswith("0"))


LETTER = re.compile("[0-9][0-9.,']* ?([A-Za-z])")
"""A number followed by a letter, such as 33.7K."""

SEVERAL = 5
"""The number of distinct values on each side of a dash from which they are measurements rather than codes."""


def _are_apart(cells: Collection[str]) -> bool:
    """Whether cells such as 120-80 have two measured numbers, each with several values, and no names, such as 12-04."""
    pairs = [re.fullmatch("([1-9][0-9]+) ?- ?([1-9][0-9]+)", cell) for cell in cells]
    if None in pairs:
        return False
    return all(len({pair[side] for pair in pairs if pair}) >= SEVERAL for side in (1, 2))


MANY = 50
"""The number of distinct cells with digits above which they are unlikely to be codes."""

MEASURED = re.compile(r"(?!1:[0-9]+$)[-+]?[0-9][0-9.,]* ?[a-z]{0,3}(?:[ /\\|:;x×*±(]|(?<=[0-9])h)[ (]*[-+]?[0-9]")
"""The start of a cell with several numbers, excluding titres and codes such as 12-04 or 3B1."""


def find_unusable_numbers(cells: Collection[str]) -> tuple[str, str] | None:
    """Return (remedy, example cell) if the cells hold several numbers each or mix units; else None."""
    with_digits = [*filter(DIGIT.search, cells)]
    if 2 * len(with_digits) <= len(cells):
        return None
    cells = with_digits  # words such as "not done" stand among any numbers
    if sum(map(_has_two_numbers, cells)) > MOSTLY * len(cells) or _are_apart(cells):
        return "two numbers in a cell; write them into two columns", min(cells)
    cells_by_unit: dict[str, str] = {}
    for cell in sorted(cells):
        numerals = Numerals.of([cell])
        behind = LETTER.fullmatch(cell)
        if numerals is None and behind is None:
            has_several = len(cells) > MANY and sum(bool(MEASURED.match(own)) for own in cells) > MOSTLY * len(cells)
            return ("several numbers in a cell; write each into a column", cell) if has_several else None
        cells_by_unit.setdefault(numerals.unit if numerals else behind[1] if behind else "", cell)
    if len(cells_by_unit) < 2:
        alone = "a letter behind the number; write numbers alone"
        return (alone, min(cells)) if all(map(LETTER.fullmatch, cells)) else None
    return "some numbers in another unit than the rest; write all in one", sorted(cells_by_unit.values())[1]
