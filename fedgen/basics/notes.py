"""The two levels of notes: a `WarningNote` is a warning, and any other string is information."""

import logging
from collections.abc import Iterable
from enum import StrEnum
from typing import Self

from fedgen.basics.json_types import Json


class Topic(StrEnum):
    """What a note is about, whatever its wording. Run folders and logging filters use these values."""

    ARGUMENTS = "arguments"
    ATTACK = "attack"
    BOUND_BROKEN = "bound_broken"
    CHANGED_INPUT = "changed_input"
    CLASSES = "classes"
    COMBINATION = "combination"
    COMMON = "common"  # information that a study shows once for all its runs
    COPYING = "copying"
    CORRECTED = "corrected"
    DATA_SCALE = "data_scale"
    DEGRADED = "degraded"
    DISARMED = "disarmed"
    DISK_SPACE = "disk_space"
    DIVERGED = "diverged"
    DUPLICATES = "duplicates"
    EARLIER_RUN = "earlier_run"
    EXCLUDED = "excluded"
    FAILED = "failed"
    GAN = "gan"
    HEAD = "head"
    IDLE_GPU = "idle_gpu"
    IGNORED_LOADER = "ignored_loader"
    INITIAL_WEIGHTS = "initial_weights"
    LEAK = "leak"
    LEGACY = "legacy"
    LIMITED = "limited"
    LOST_FILES = "lost_files"
    METHOD = "method"
    METRICS = "metrics"
    MODULE_STATE = "module_state"
    NO_EFFECT = "no_effect"
    NO_EPSILON = "no_epsilon"
    NOT_LEARNED = "not_learned"
    NOT_REPEATABLE = "not_repeatable"
    OTHER = "other"
    OUTPUT_KIND = "output_kind"
    PRIVACY_COST = "privacy_cost"
    PROJECT = "project"
    RANDOM_SPLIT = "random_split"
    REJECTED = "rejected"
    REPORTING = "reporting"
    SAMPLE_ORDER = "sample_order"
    SAVED_MODEL = "saved_model"
    SMALL_COHORT = "small_cohort"
    SPLIT = "split"
    STUDY = "study"
    TABLE = "table"
    TOPOLOGY = "topology"
    UNCHANGED = "unchanged"
    UNCHECKED = "unchecked"
    UNDEFENDED = "undefended"
    UNTRAINED = "untrained"
    UNUSED_DATA = "unused_data"
    WAITING = "waiting"
    WEAK_GENERATOR = "weak_generator"

    def warning(self, text: str, settings: Iterable[str] = ()) -> WarningNote:
        return WarningNote(text, self, settings)


class Note(str):
    """A note with a `topic`, and the dotted keys of the `settings` that it is about.

    If it quotes cells of the user's data, `unquoted` says the same without them.
    """

    topic: str
    settings: tuple[str, ...]
    unquoted: str = ""

    def __new__(cls, text: str, topic: str = "", settings: Iterable[str] = ()) -> Self:
        note = super().__new__(cls, text)
        note.topic = str(topic)
        note.settings = tuple(settings)
        note.unquoted = text.unquoted if isinstance(text, Note) else ""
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


def send_to_logger(note: str) -> None:
    """Log a warning. Only the logger's own level and filters hide it, not what silences other libraries."""
    logger = logging.getLogger("fedgen")
    record = logger.makeRecord(logger.name, logging.WARNING, __file__, 0, str(note), (), None)
    record.topic = topic_of(note) or Topic.OTHER.value
    if logger.level <= logging.WARNING and logger.filter(record):
        logger.callHandlers(record)


def topic_of(note: str) -> str:
    return note.topic if isinstance(note, Note) else ""


def quoting_cells(text: str, unquoted: str) -> Note:
    """Return a note whose `text` quotes cells, and is thus for the terminal. Files and trackers get `unquoted`."""
    note = Note(text)
    note.unquoted = f"{unquoted}; fedgen run --check quotes the cells"
    return note


def without_cells(note: str) -> str:
    """Return the form of a note that quotes no cell.

    >>> without_cells(prefixed("a.csv: ", quoting_cells("column 'age' has 130", "column 'age' has an outlier")))
    "a.csv: column 'age' has an outlier; fedgen run --check quotes the cells"
    """
    return reworded(note, note.unquoted) if isinstance(note, Note) and note.unquoted else note


def prefixed(prefix: str, note: str) -> str:
    """Put a prefix before a note, and before its form without cells."""
    longer = reworded(note, prefix + note)
    if isinstance(longer, Note) and isinstance(note, Note) and note.unquoted:
        longer.unquoted = prefix + note.unquoted
    return longer


def reworded(note: str, text: str) -> str:
    """Return `text` with the level and the topic of `note`, which string operations lose.

    >>> note = WarningNote("it has diverged")
    >>> isinstance(reworded(note, f"peer 3: {note}"), WarningNote)
    True
    """
    return type(note)(text, note.topic, note.settings) if isinstance(note, Note) else text
