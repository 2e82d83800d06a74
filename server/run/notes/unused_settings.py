"""Notes on the settings that a run's custom code has made ineffective.

A custom method may never call the aggregation rule, for example. The code that applies a setting therefore marks its
key as used (`fedgen/basics/used_settings.py`), and this module reports the keys that stay unmarked. A `NoEffect` holds
keys, a reason and a remedy, in which {them} stands for the keys. Its `sentence` is a note on those that the user has
set, or "" if there are none.

There are four notes, each with its own time:

- A setting that every round should use is unmarked: after `ROUNDS_BEFORE_NOTE` rounds, or at the end of a shorter run.
- The attack, or a setting that its `lr` or `epochs` replaces, is unmarked: at the end, as it may act in any round.
- `training.server` has overwritten the aggregate: after the first round.
- Training has changed a plain attribute of the module: as soon as that happens.

The last two are reported by special marks, which `used_settings()` returns among the keys.
"""

from dataclasses import replace

from fedgen.basics.idle import NoEffect
from fedgen.basics.used_settings import (
    AGGREGATE_KEYS,
    CHANGED_ATTRIBUTE,
    OVERWRITTEN_AGGREGATE,
    used_settings,
)
from fedgen.federation import Federation
from fedgen.federation.notes.state_notes import attribute_note
from fedgen.server.run.notes.bypassable_settings import (
    by_dotted_key,
    bypassable_attack,
    bypassable_in_every_round,
    unused_attack_training,
)
from fedgen.tracking.record import RoundRecord

ROUNDS_BEFORE_NOTE = 10
"""The number of rounds after which an unused setting is noted, unless the run is shorter."""

OVERWRITTEN_AGGREGATE_NOTE = NoEffect(
    AGGREGATE_KEYS,
    ", as training.server overwrote all weights of `model` in the first round without reading them",
    "start from `model` instead of the replies, or leave {them} out",
)


class UnusedSettings:
    """Compares the settings that the experiment gives with those that its rounds use."""

    def __init__(self, federation: Federation) -> None:
        self._federation = federation
        self._used_keys = frozenset[str]()
        self._trained_rounds = 0
        self._saw_first_round = False
        self._noted_attribute = False

    def notes_after(self, record: RoundRecord, is_last: bool) -> list[str]:
        """Count a round, and return the notes that are due."""
        notes = [*self._note_overwritten_aggregate(record), *self._note_changed_attribute()]
        if self._federation.custom_components:
            self._count_round(record)
            notes += self._note_unused(self._list_due_candidates(record, is_last))
            if is_last and self._trained_rounds and self._saw_first_round:
                notes += unused_attack_training(self._federation, self._used_keys)
        return notes

    def _note_overwritten_aggregate(self, record: RoundRecord) -> list[str]:
        if record.round != 0 or OVERWRITTEN_AGGREGATE not in used_settings():
            return []
        return [OVERWRITTEN_AGGREGATE_NOTE.sentence(by_dotted_key(self._federation.unresolved))]

    def _note_unused(self, candidates: list[NoEffect]) -> list[str]:
        """Return a note for each candidate with keys that the user has set, and that no round has used."""
        as_written = by_dotted_key(self._federation.unresolved)
        notes = []
        for candidate in candidates:
            unused_keys = tuple(key for key in candidate.settings if key not in self._used_keys)
            if not unused_keys:
                continue
            note = replace(candidate, settings=unused_keys).sentence(as_written)
            if note:
                notes.append(note)
        return notes

    def _note_changed_attribute(self) -> list[str]:
        """Say once per process that training has changed a plain attribute of the module."""
        marks = [key for key in used_settings() if key.startswith(CHANGED_ATTRIBUTE)]
        if not marks or self._noted_attribute:
            return []
        self._noted_attribute = True
        return [attribute_note(min(marks).removeprefix(CHANGED_ATTRIBUTE))]

    def _count_round(self, record: RoundRecord) -> None:
        self._used_keys |= used_settings()
        if record.round == 0:
            self._saw_first_round = True
        if _has_trained(record):
            self._trained_rounds += 1

    def _list_due_candidates(self, record: RoundRecord, is_last: bool) -> list[NoEffect]:
        """Return the settings that get a note after this round if they are still unused."""
        candidates: list[NoEffect] = []
        reaches_limit = _has_trained(record) and self._trained_rounds == ROUNDS_BEFORE_NOTE
        ends_before_limit = is_last and 0 < self._trained_rounds < ROUNDS_BEFORE_NOTE
        if reaches_limit or ends_before_limit:
            candidates += bypassable_in_every_round(self._federation, self._trained_rounds)
        # Attackers may act in any round, so only a process that has seen all rounds knows that they never did.
        if is_last and self._trained_rounds and self._saw_first_round:
            candidates += bypassable_attack(self._federation)
        return candidates


def _has_trained(record: RoundRecord) -> bool:
    is_setup_round = record.round < 0
    return not is_setup_round and record.clients.admitted > 0 and not record.skipped
