"""Lists the settings that a run's custom code could bypass, each with the note that it gets if that happens.

Such a note is a `NoEffect(keys, reason, remedy)`. In its remedy, {them} stands for the keys.
"""

from collections.abc import Collection, Iterator, Sequence

from fedgen.basics.idle import NoEffect
from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic
from fedgen.basics.used_settings import (
    ANY_EPOCHS,
    CENTRAL_NOISE_KEYS,
    RULE_KEYS,
)
from fedgen.federation import Federation
from fedgen.federation.defaults.model_objects import finetuning_optimizer
from fedgen.server.formatting import format_count, join_words
from fedgen.settings.choice import Choice, PartKind
from fedgen.settings.experiment import Experiment
from fedgen.settings.idle import SettingValues
from fedgen.training.watched_settings import WATCHED_KEYS

METHOD_KEYS = ("training.method", "training.wrappers")
ATTACK_KEY = "byzantine.attack"


def bypassable_in_every_round(federation: Federation, rounds: int) -> Iterator[NoEffect]:
    """Yield the settings that every round should use. Their notes say that they were unused in so many `rounds`."""
    traits = federation.method_traits
    has_other_kind_of_round = traits.replicated or traits.alternating or traits.own_data or traits.one_shot
    if has_other_kind_of_round:  # as SPSA, GANs and Flower apps have
        return
    unused = f"unused in {format_count(rounds, 'round')}"

    is_simulated = not federation.run_info.cross_silo  # sites do not report what they use
    custom_training = _name_custom_components(federation, [*METHOD_KEYS, "training.fit"])
    if is_simulated and custom_training:
        why = f" with {custom_training} ({unused})"
        yield NoEffect(tuple(_list_training_keys(federation)), why, "use {them} in your code, or leave {them} out")

    custom_method = _name_custom_components(federation, METHOD_KEYS)
    sites_aggregate = federation.run_info.cross_silo and federation.run_info.gossip
    if custom_method and not sites_aggregate:
        why = f" with {custom_method} ({unused})"
        adds_noise_to_aggregate = federation.privacy_mechanism.linear
        rule_keys = RULE_KEYS + (CENTRAL_NOISE_KEYS if adds_noise_to_aggregate else ())
        yield NoEffect(rule_keys, why, "read inbox.aggregate or call inbox.derive, or leave {them} out")
        yield NoEffect(("federation.server_optimizer",), why, "call apply_server_optimizer, or leave {them} out")
        yield NoEffect(("training.compression",), why, 'send the updates in the phase "train", or leave {them} out')


def _list_training_keys(federation: Federation) -> list[str]:
    """Return the settings of local training whose use is recorded.

    A resumed run has resolved values for some of them, and a pretrained model a default optimiser, which look as if
    the user had set them. They are left out if they equal what the defaults resolve to.
    """
    resolved_defaults: Table = {"training.epochs": 1, "training.keep_optimizer": federation.run_info.gossip}
    if adam := finetuning_optimizer(federation.experiment.model, federation.learner.model.skeleton):
        resolved_defaults["training.optimizer"] = PartKind("optimizer").complete(Choice.model_validate(adam))
    values = by_dotted_key(federation.experiment)
    at_default = {key for key, default in resolved_defaults.items() if values[key] == default}
    return [key for key in WATCHED_KEYS.values() if key not in at_default]


def bypassable_attack(federation: Federation) -> Iterator[NoEffect]:
    """Yield the attack, if custom code can keep it from acting."""
    custom_components = _name_custom_components(
        federation, [*METHOD_KEYS, "training.fit", "federation.selection", ATTACK_KEY]
    )
    if not custom_components or not federation.experiment.byzantine.clients:
        return
    forges_bytes = bool(federation.attack.forger())  # such an attack changes the encoded message instead
    if not forges_bytes:
        why = ", as it changed no update and no sample that a client read"
        yield NoEffect((ATTACK_KEY,), why, f"check {custom_components} and the rounds of [byzantine]")


def unused_attack_training(federation: Federation, used_keys: Collection[str]) -> Iterator[str]:
    """Yield a note if custom training ignores the attack's `lr` or `epochs`, which replace those of [training]."""
    custom_training = _name_custom_components(federation, [*METHOD_KEYS, "training.fit"])
    local_training = federation.attack.local_training()
    if not (custom_training and local_training and federation.byzantine.any()) or federation.run_info.cross_silo:
        return
    mark_of_epochs = "training.epochs" if local_training.epochs == 1 else ANY_EPOCHS
    for name, mark in (("lr", "training.optimizer"), ("epochs", mark_of_epochs)):
        value, key = getattr(local_training, name), f"{ATTACK_KEY}.{name}"
        if value is not None and mark not in used_keys:
            yield Topic.NO_EFFECT.warning(
                f"{key} = {value:g} has no effect with {custom_training}; use context.{name} in your code, or leave "
                f"{key} out",
                [key],
            )


def _name_custom_components(federation: Federation, keys: Sequence[str]) -> str:
    """Name the custom components among these settings; "" if there is none."""
    custom = federation.custom_components
    named = [f"{key} {custom[key]!r}" for key in keys if key in custom]
    return join_words(named) if named else ""


def by_dotted_key(experiment: Experiment) -> SettingValues:
    """Return a view of the experiment that is indexed by keys such as "training.epochs"."""
    return SettingValues(experiment, path="", values={}, defaults={})
