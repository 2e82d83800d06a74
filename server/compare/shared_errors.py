"""Removes the cells of the user's data from an error, for the tables and pages of a study, which are shared."""

from __future__ import annotations

import re

QUOTED = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""

PLACE = re.compile(r", (?:line|row|sample) \d+")
COLUMN = re.compile(rf"\b(?:column|field) {QUOTED}")
LACKS_COLUMN = re.compile(r"\bno (?:column|field) ")
LABEL = re.compile(r"(?<=labels of classes are integers or names), got [^;]*")
EXCEPTION = re.compile(r"\b\w*(?:Error|Exception): ")

WHERE_IN_FULL = "`fedgen sweep --check` prints the whole error"


def without_cells(message: str) -> str:
    """Reduce an error about a file's contents to its place and column, and mask what an exception quotes.

    >>> without_cells("a.csv, line 9: column 'dose' has 'ask Ada', and numbers elsewhere; correct it")
    "a.csv, line 9: column 'dose' cannot be used; `fedgen sweep --check` prints the whole error"
    >>> without_cells("train.py:7: ValueError: could not convert string to float: 'ask Ada'")
    'train.py:7: ValueError: ...'
    """
    message = LABEL.sub("", message)
    own = message[: found.end()] if (found := EXCEPTION.search(message)) else message
    place, column = PLACE.search(own), COLUMN.search(own)
    if column and not place and LACKS_COLUMN.search(own[: column.end()]):
        return own[: column.end()]  # the names that follow may be the first row of a file without a header
    if place or column:
        first = min(filter(None, (place, column)), key=lambda match: match.start())
        is_in_one_phrase = (
            place and column and re.fullmatch(r"( and [\d,]+ more)?: ", own[place.end() : column.start()])
        )
        end = column.end() if column and is_in_one_phrase else first.end()
        return f"{own[:end]} cannot be used; {WHERE_IN_FULL}"
    return without_quoted_values(message)


def without_quoted_values(text: str) -> str:
    """Mask what an exception in a text quotes. One about a value or a data set may name a cell in any form."""
    found = EXCEPTION.search(text)
    if found is None:
        return text
    own, foreign = text[: found.end()], text[found.end() :]
    if found[0].startswith(("ValueError", "KeyError")) or "data.dataset" in own:
        return f"{own}...{')' * (own.count('(') - own.count(')'))}"
    return own + re.sub(rf"(?<!\w){QUOTED}", "...", foreign)
