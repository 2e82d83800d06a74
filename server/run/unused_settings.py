"""Notes on the settings that a run's custom code has made ineffective.

A custom method may never call the aggregation rule, for example. The code that applies a setting therefore marks its
key as used (`fedgen/basics/used_settings.py`), and this module reports the keys that stay unmarked. A `NoEffect` holds
keys, a reason and a remedy, in which {them} stands for the keys. Its `sentence` is a note on those that the user has
set, or "" if there are none.

There are four notes, each with its own time:

- A setting that every round should use is unmarked: after `ROUNDS_BEFORE_NOTE` rounds, or at the end of a shorter run.
- The attack is unmarked: at the end of the run, as it may act in any round.
- `training.server` has overwritten the aggregate: after the first round.
- Training has changed a plain attribute of the module: as soon as that happens.

The last two are reported by special marks, which `used_settings()` returns among the keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from fedgen.basics.idle import NoEffect
from fedgen.basics.used_settings import (
    AGGREGATE_KEYS,
    CENTRAL_NOISE_KEYS,
    CHANGED_ATTRIBUTE,
    OVERWRITTEN_AGGREGATE,
    RULE_KEYS,
    used_settings,
)
from fedgen.diagnostics.module_notes import attribute_note
from fedgen.federation import Federation
from fedgen.server.words import format_count, join_words
from fedgen.settings.experiment import Experiment
from fedgen.settings.idle import SettingValues
from fedgen.tracking.record import RoundRecord
from fedgen.training.watched import WATCHED_KEYS

ROUNDS_BEFORE_NOTE = 10
"""The number of rounds after which an unused setting is noted, unless the run is shorter."""

METHOD_KEYS = ("training.method", "training.wrappers")
ATTACK_KEY = "byzantine.attack"

DISCARDED_AGGREGATE = NoEffect(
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
        settings = _by_dotted_key(self._federation.unresolved)
        notes = []
        if record.round == 0 and OVERWRITTEN_AGGREGATE in used_settings():
            notes.append(DISCARDED_AGGREGATE.sentence(settings))
        notes += self._note_changed_attribute()
        if not self._federation.custom_components:
            return notes
        self._count_round(record)
        for candidate in self._list_due_candidates(record, is_last):
            unused_keys = tuple(key for key in candidate.settings if key not in self._used_keys)
            if not unused_keys:
                continue
            note = replace(candidate, settings=unused_keys).sentence(settings)
            if note:
                notes.append(note)
        return notes

    def _note_changed_attribute(self) -> list[str]:
        """Warn once per process if training has changed a plain attribute of the module."""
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
            candidates += self._candidates_of_every_round()
        # Attackers may act in any round, so only a process that has seen all rounds knows that they never did.
        if is_last and self._trained_rounds and self._saw_first_round:
            candidates += self._candidates_of_attack()
        return candidates

    def _candidates_of_every_round(self) -> Iterator[NoEffect]:
        """Yield the settings that every round should use, and that a custom method or loop can bypass."""
        federation = self._federation
        traits = federation.method_traits
        has_other_kind_of_round = traits.replicated or traits.alternating or traits.own_data or traits.one_shot
        if has_other_kind_of_round:  # as SPSA, GANs and Flower apps have
            return
        is_simulated = not federation.run_info.cross_silo  # sites do not report what they use
        custom_training = self._name_custom_components([*METHOD_KEYS, "training.fit"])
        if is_simulated and custom_training:
            yield self._no_effect(self._list_training_keys(), custom_training, "use {them} in your code")
        custom_method = self._name_custom_components(METHOD_KEYS)
        sites_aggregate = federation.run_info.cross_silo and federation.run_info.gossip
        if custom_method and not sites_aggregate:
            adds_noise_to_aggregate = federation.privacy_mechanism.linear
            rule_keys = RULE_KEYS + (CENTRAL_NOISE_KEYS if adds_noise_to_aggregate else ())
            yield self._no_effect(rule_keys, custom_method, "read inbox.aggregate or call inbox.derive")
            yield self._no_effect(["federation.server_optimizer"], custom_method, "call apply_server_optimizer")
            yield self._no_effect(["training.compression"], custom_method, 'send the updates in the phase "train"')

    def _list_training_keys(self) -> list[str]:
        """Return the settings of local training whose use is recorded.

        A resumed run has resolved values for two of them, which look as if the user had set them. They are left out
        if they equal what the defaults resolve to.
        """
        resolved_defaults = {"training.epochs": 1, "training.keep_optimizer": self._federation.run_info.gossip}
        values = _by_dotted_key(self._federation.experiment)
        at_default = {key for key, default in resolved_defaults.items() if values[key] == default}
        return [key for key in WATCHED_KEYS.values() if key not in at_default]

    def _candidates_of_attack(self) -> Iterator[NoEffect]:
        """Yield the attack, if custom code can keep it from acting."""
        federation = self._federation
        custom_components = self._name_custom_components(
            [*METHOD_KEYS, "training.fit", "federation.selection", ATTACK_KEY]
        )
        if not custom_components or not federation.experiment.byzantine.clients:
            return
        forges_bytes = bool(federation.attack.forger())  # such an attack changes the encoded message instead
        if not forges_bytes:
            why = ", as it changed no update and no sample that a client read"
            yield NoEffect((ATTACK_KEY,), why, f"check {custom_components} and the rounds of [byzantine]")

    def _no_effect(self, keys: Sequence[str], custom_components: str, remedy: str) -> NoEffect:
        why = f" with {custom_components} (unused in {format_count(self._trained_rounds, 'round')})"
        return NoEffect(tuple(keys), why, f"{remedy}, or leave {{them}} out")

    def _name_custom_components(self, keys: Sequence[str]) -> str:
        """Name the custom components among these settings; "" if there is none."""
        custom = self._federation.custom_components
        named = [f"{key} {custom[key]!r}" for key in keys if key in custom]
        return join_words(named) if named else ""


def _has_trained(record: RoundRecord) -> bool:
    is_setup_round = record.round < 0
    return not is_setup_round and record.clients.admitted > 0 and not record.skipped


def _by_dotted_key(experiment: Experiment) -> SettingValues:
    """Return a view of the experiment that is indexed by keys such as "training.epochs"."""
    return SettingValues(experiment, path="", values={}, defaults={})
