"""The note that says what the attack and the rule cover in an app's replies, and what bypasses them."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from fedgen.plugins.flower.server.array_matching import MatchedReply, size_of
from fedgen.server.formatting import format_count, join_words

NAMED = 3
"""The number of vectors of each kind that the note names."""


@dataclass
class Coverage:
    """What the replies of a run have held so far.

    Attributes:
        arrays, values: The largest numbers of covered arrays and of their values in a reply.
        is_per_model: Whether the clients of a round have trained different models.
        has_start: Whether a message has held the arrays of its reply.
        bypassing: Kind of vector -> the names of those that are not covered.
    """

    arrays: int = 0
    values: int = 0
    is_per_model: bool = False
    has_start: bool = False
    bypassing: dict[str, dict[str, None]] = field(default_factory=dict)

    def add(self, matches: Sequence[MatchedReply]) -> None:
        for match in matches:
            self.arrays, self.values = max(self.arrays, len(match.values)), max(self.values, size_of(match.values))
            self.has_start |= bool(match.counterparts)
            for kind, name in match.bypassing:
                self.add_bypassing(kind, name)

    def add_bypassing(self, kind: str, name: str) -> None:
        self.bypassing.setdefault(kind, {})[name] = None

    def describe(self, actors: Sequence[str], kind: str) -> str:
        """Word the note. `actors` are those of "the attack", "admission" and "the rule" that the user has set."""
        what = {"weights": "weights", "deltas": "changes (deltas)"}[kind] if self.has_start else "arrays, as they are,"
        verb, them = ("cover", "them") if len(actors) > 1 else ("covers", "it")
        text = f"{join_words(actors)} {verb} the {what} in the training replies "
        text += f"({format_count(self.arrays, 'array')}, {format_count(self.values, 'value')})"
        if self.is_per_model:
            text += ", per model, as clients train different models"
        if "the rule" in actors:
            text += "; the app's strategy receives the aggregate in every reply"
        others = [f"the {kind} {_some(list(names))}" for kind, names in self.bypassing.items()]
        return f"{text}; {join_words([*others, 'scalar metrics' if others else 'only scalars'])} bypass {them}"


def _some(names: Sequence[str]) -> str:
    more = f" ({len(names) - NAMED} more)" if len(names) > NAMED else ""
    return ", ".join(repr(name[:40]) for name in names[:NAMED]) + more
