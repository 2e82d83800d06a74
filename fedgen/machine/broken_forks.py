"""Remembers that forks of this process have failed at work that the process itself can do."""

from dataclasses import dataclass

CAUSE = "a fork lacks the threads of a library or thread pool that this process has used"
"""The usual reason, for notes."""


@dataclass
class BrokenForks:
    """What has happened to a fork, or "". From then on, this process spawns its workers and readers."""

    symptom: str = ""


BROKEN_FORKS = BrokenForks()
