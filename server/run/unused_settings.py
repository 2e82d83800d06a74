"""Notes on the settings that a run's custom code has made ineffective."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from fedgen.basics.idle import NoEffect
from fedgen.basics.used_settings import (
    CENTRAL_NOISE,
    CHANGED_ATTRIBUTE,
    OF_AGGREGATE,
    OVERWRITTEN_AGGREGATE,
    RULE,
    used_settings,
)
from fedgen.diagnostics.module_notes import attribute_note
from fedgen.federation import Federation
from fedgen.server.words import format_count, join_words
from fedgen.settings.idle import SettingValues
from fedgen.tracking.record import RoundRecord
from fedgen.training.watched import KEYS

ROUNDS = 10
"""The number of rounds after which an unused setting is noted, unless the run is shorter."""

METHOD = ("training.method", "training.wrappers")
ATTACK = "byzantine.attack"

DISCARDED = NoEffect(
    OF_AGGREGATE,
    ", as training.server overwrote all weights of `model` in the first round without reading them",
    "start from `model` instead of the replies, or leave {them} out",
)


class UnusedSettings:
    """Compares the settings that the experiment gives with those that its rounds use."""

    def __init__(self, federation: Federation) -> None:
        self._federation = federation
        self._used = frozenset[str]()
        self._rounds = 0
        self._saw_first_round = False
        self._noted_attribute = False

    def notes_after(self, record: RoundRecord, is_last: bool) -> list[str]:
        """Count a round, and return the notes that are due."""
        values = SettingValues(self._federation.unresolved, "", {}, {})
        is_discarded = record.round == 0 and OVERWRITTEN_AGGREGATE in used_settings()
        notes = [DISCARDED.sentence(values)] if is_discarded else []
        attributes = sorted(key for key in used_settings() if key.startswith(CHANGED_ATTRIBUTE))
        if attributes and not self._noted_attribute:
            self._noted_attribute = True
            notes.append(attribute_note(attributes[0].removeprefix(CHANGED_ATTRIBUTE)))
        if not self._federation.custom:
            return notes
        self._used |= used_settings()
        self._saw_first_round |= record.round == 0
        has_trained = record.round >= 0 and record.clients.admitted > 0 and not record.skipped
        self._rounds += has_trained
        is_due = (has_trained and self._rounds == ROUNDS) or (is_last and 0 < self._rounds < ROUNDS)
        entries = [*self._of_rounds()] if is_due else []
        if is_last and self._rounds and self._saw_first_round:  # attackers may join late
            entries += self._of_attack()
        unused = (
            replace(each, settings=tuple(key for key in each.settings if key not in self._used)) for each in entries
        )
        return [*notes, *filter(None, (each.sentence(values) for each in unused if each.settings))]

    def _of_rounds(self) -> Iterator[NoEffect]:
        """Yield the settings that every round should use, and that a custom method or loop can bypass."""
        federation, traits = self._federation, self._federation.declared.traits
        if traits.replicated or traits.alternating or traits.own_data or traits.one_shot:
            return
        simulated = not federation.run_info.cross_silo  # sites do not report what they use
        if simulated and (names := self._names([*METHOD, "training.fit"])):
            # A resumed run has resolved values, which are not the user's if they are what the defaults give.
            resolved = {"training.epochs": 1, "training.keep_optimizer": federation.run_info.gossip}
            values = SettingValues(federation.experiment, "", {}, {})
            keys = [key for key in KEYS.values() if key not in resolved or values[key] != resolved[key]]
            yield self._entry(keys, names, "use {them} in your code")
        if (simulated or not federation.run_info.gossip) and (names := self._names(METHOD)):
            aggregated = RULE + (CENTRAL_NOISE if federation.privacy_mechanism.linear else ())
            yield self._entry(aggregated, names, "read inbox.aggregate or call inbox.derive")
            yield self._entry(["federation.server_optimizer"], names, "call apply_server_optimizer")
            yield self._entry(["training.compression"], names, 'send the updates in the phase "train"')

    def _of_attack(self) -> Iterator[NoEffect]:
        federation = self._federation
        names = self._names([*METHOD, "training.fit", "federation.selection", ATTACK])
        if names and federation.experiment.byzantine.clients and not federation.attack.forger():
            why = ", as it changed no update and no sample that a client read"
            yield NoEffect((ATTACK,), why, f"check {names} and the rounds of [byzantine]")

    def _entry(self, keys: Sequence[str], names: str, remedy: str) -> NoEffect:
        why = f" with {names} (unused in {format_count(self._rounds, 'round')})"
        return NoEffect(tuple(keys), why, f"{remedy}, or leave {{them}} out")

    def _names(self, keys: Sequence[str]) -> str:
        """Name the custom components among these settings; "" if there is none."""
        custom = self._federation.custom
        named = [f"{key} {custom[key]!r}" for key in keys if key in custom]
        return join_words(named) if named else ""
