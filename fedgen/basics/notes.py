"""The two levels of notes: a `WarningNote` is a warning, and any other string is information."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Self

from fedgen.basics.json_types import Json


class Topic(StrEnum):
    """The notes that code must recognise, whatever their wording. Run folders store these values."""

    BOUND_BROKEN = "bound_broken"
    COMMON = "common"  # information that a study shows once for all its runs
    DEGRADED = "degraded"
    DISARMED = "disarmed"
    DIVERGED = "diverged"
    EXCLUDED = "excluded"
    LIMITED = "limited"
    NO_EFFECT = "no_effect"
    NOT_LEARNED = "not_learned"
    PROJECT = "project"
    RANDOM_SPLIT = "random_split"
    REJECTED = "rejected"
    UNCHANGED = "unchanged"
    UNDEFENDED = "undefended"
    WAITING = "waiting"
    WEAK_GENERATOR = "weak_generator"


class Note(str):
    """A note with a `topic`, and the dotted keys of the `settings` that it is about."""

    topic: str
    settings: tuple[str, ...]

    def __new__(cls, text: str, topic: str = "", settings: Iterable[str] = ()) -> Self:
        note = super().__new__(cls, text)
        note.topic = str(topic)
        note.settings = tuple(settings)
        return note


class WarningNote(Note):
    """A note that the result may be wrong, or is not what was asked for.

    It has at most three sentences, and says what to write instead. It can stand wherever a note is a string, and keeps
    its level when it is pickled, or logged as the reason of an event.

    >>> WarningNote("the rate is 0, so nothing is trained; raise training.optimizer.lr")
    'the rate is 0, so nothing is trained; raise training.optimizer.lr'
    """

    def to_json(self) -> dict[str, Json]:
        """Convert the warning to its fields in events.jsonl and result.json."""
        fields: dict[str, Json] = {"level": "warning", "reason": str(self)}
        if self.topic:
            fields["topic"] = self.topic
        if self.settings:
            fields["settings"] = [*self.settings]
        return fields


def topic_of(note: str) -> str:
    return note.topic if isinstance(note, Note) else ""


def reworded(note: str, text: str) -> str:
    """Return `text` with the level and the topic of `note`, which string operations lose.

    >>> note = WarningNote("it has diverged")
    >>> isinstance(reworded(note, f"peer 3: {note}"), WarningNote)
    True
    """
    return type(note)(text, note.topic, note.settings) if isinstance(note, Note) else text
