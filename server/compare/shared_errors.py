"""Removes the cells of the user's data from an error, for the tables and pages of a study, which are shared."""

import re

QUOTED = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""

PLACE = re.compile(r", (?:line|row|sample) \d+")
COLUMN = re.compile(rf"\b(?:column|field) {QUOTED}")
LACKS_COLUMN = re.compile(r"\bno (?:column|field) ")
LABEL = re.compile(r"(?<=labels of classes are integers or names), got [^;]*")
EXCEPTION = re.compile(r"\b\w*(?:Error|Exception): |(?<=:)\d+: [A-Z]\w*: ")  # any class after a line of the user's code

WHERE_IN_FULL = "`fedgen sweep --check` prints the whole error"


def without_cells(message: str) -> str:
    """Reduce an error about a file's contents to its place and column, and an exception to its name.

    >>> without_cells("a.csv, line 9: column 'dose' has 'ask Ada', and numbers elsewhere; correct it")
    "a.csv, line 9: column 'dose' cannot be used; `fedgen sweep --check` prints the whole error"
    >>> without_cells("train.py:7: ValueError: could not convert string to float: 'ask Ada'")
    'train.py:7: ValueError: ...'
    """
    message = LABEL.sub("", message)
    own = message[: found.end()] if (found := EXCEPTION.search(message)) else message
    place, column = PLACE.search(own), COLUMN.search(own)
    if column and not place and LACKS_COLUMN.search(own[: column.end()]):
        # The names that a file has may be its first row, if it lacks a header.
        if own.startswith(", which ", column.end()):
            return f"{own[: column.start()]}column that another file has; {WHERE_IN_FULL}"
        return own[: column.end()]
    if place or column:
        first = min(filter(None, (place, column)), key=lambda match: match.start())
        is_in_one_phrase = (
            place and column and re.fullmatch(r"( and [\d,]+ more)?: ", own[place.end() : column.start()])
        )
        end = column.end() if column and is_in_one_phrase else first.end()
        return f"{own[:end]} cannot be used; {WHERE_IN_FULL}"
    return without_exception_text(message)


def without_exception_text(text: str) -> str:
    """Cut a text after the name of an exception, whose message may have a cell in any form."""
    found = EXCEPTION.search(text)
    if found is None:
        return text
    own = text[: found.end()]
    return f"{own}...{')' * (own.count('(') - own.count(')'))}"
