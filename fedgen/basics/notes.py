"""The two levels of notes: a `WarningNote` is a warning, and any other string is information."""

from __future__ import annotations


class WarningNote(str):
    """A note that the result may be wrong, or is not what was asked for.

    It has at most three sentences, and says what to write instead. It can stand wherever a note is a string, and keeps
    its level when it is pickled, or logged as the reason of an event.

    >>> WarningNote("the rate is 0, so nothing is trained; raise training.optimizer.lr")
    'the rate is 0, so nothing is trained; raise training.optimizer.lr'
    """


def reworded(note: str, text: str) -> str:
    """Return `text` with the level of `note`, which string operations lose.

    >>> note = WarningNote("it has diverged")
    >>> isinstance(reworded(note, f"peer 3: {note}"), WarningNote)
    True
    """
    return WarningNote(text) if isinstance(note, WarningNote) else text
