"""Converts the attacks of a stress test to settings, and finds those that do not apply to an experiment.

The *suite* is the fixed list of attacks in `stress_suite.py`; an `AttackSpec` is an attack with its parameters. The
*baselines* are runs without attackers. They also measure how often a backdoor's trigger succeeds on a clean model, so
the backdoors of a test should have that same trigger.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace

from fedgen import registry
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.function_backdoor import FunctionBackdoor
from fedgen.attacks.label_flip import LabelFlip
from fedgen.attacks.sample_function import SampleAttack
from fedgen.basics.json_types import Table
from fedgen.contracts import Attack
from fedgen.custom.origin import names_custom_code
from fedgen.data.hub import without_loading_large_models
from fedgen.data.poisoned_samples import SamplePoisoning
from fedgen.diagnostics.attack_probe import undeclared_omniscience
from fedgen.errors import SettingError, suggest
from fedgen.federation import Federation
from fedgen.federation.checks import check_targets
from fedgen.federation.custom_poisoning import prepare_poisoning
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.compare.stress_criteria import ATTACK_FREE, HONEST_ONLY, NO_ATTACK
from fedgen.server.study.stress_app import CohortSchedule
from fedgen.server.study.stress_rules import (
    default_label,
)
from fedgen.server.study.stress_suite import SUITE, WHOLE_SUITE, AttackSpec, Threat
from fedgen.settings.conflicts import check_combinations
from fedgen.settings.experiment import Experiment

TRIGGER_PARAMETERS = (
    "target",
    "size",
    "corner",
    "value",
    "words",
    "raw",
    "pattern",
    "margin",
    "opacity",
    "trigger_steps",
)
"""The parameters that the suite takes from the experiment's own backdoor, if it has one."""


def split_attacks(attacks: Sequence[object]) -> tuple[list[str], dict[str, AttackSpec]]:
    """Return the names that refer to the suite, and all other attacks by their labels. Raises SettingError."""
    names: list[str] = []
    others: dict[str, AttackSpec] = {}
    known = (*SUITE, WHOLE_SUITE, NO_ATTACK)
    for attack in attacks:
        table = dict(attack) if isinstance(attack, Mapping) else {"name": attack}
        label = table.pop("label", "")
        name = table.get("name")
        if not isinstance(name, str):
            raise SettingError(f"attacks: expected a name, a class, a function or a table with a name, got {attack!r}")
        parameters = {key: value for key, value in table.items() if key != "name"}
        if name in known and not (label or parameters):
            names.append(name)
            continue
        label = str(label or default_label(table))
        if label in (*known, *others, ATTACK_FREE, HONEST_ONLY):
            raise SettingError(f'attacks: {label!r} is given twice or reserved; name the attack with label = "..."')
        others[label] = _build_entry(name, parameters)
    return names, others


def _build_entry(name: str, parameters: Mapping[str, object]) -> AttackSpec:
    """Return the entry of an attack that the user has given a label or parameters, or that is not in the suite.

    Some names, such as "alie", are both in the suite and built in. With parameters, they mean the built-in attack.
    """
    built_in = [each for each in registry.places("attack") if each != NO_ATTACK]
    is_registered = name != NO_ATTACK and registry.is_registered("attack", name)
    if name in SUITE and not (parameters and name in built_in):
        return replace(SUITE[name], parameters={**SUITE[name].parameters, **parameters})
    if not names_custom_code(name) and name not in built_in and not is_registered:
        suggestion = suggest(name, dict.fromkeys([*SUITE, *built_in]))
        raise SettingError(f"attacks: the suite has no {name!r}; {suggestion}; write your own as 'module:attack'")
    registry.find("attack", name)  # raises if it cannot be imported
    return AttackSpec(name, parameters)


def attack_table(entry: AttackSpec, experiment: Experiment, threat: Threat) -> Table:
    """Return the value of `byzantine.attack` for an entry."""
    boost = {"boost": experiment.cohort_size / threat.per_round} if entry.boosted else {}
    trigger = baseline_trigger(experiment) if _is_backdoor(entry.attack) else {}
    return {"name": entry.attack, **boost, **trigger, **entry.parameters}


def inapplicable_attacks(
    experiment: Experiment, tables: Mapping[str, Table], schedule: CohortSchedule | None
) -> dict[str, str]:
    """Return the attacks that do not apply to the experiment's data, model or method, with the reasons."""
    with restoring_torch_settings(), without_loading_large_models():
        federation = Federation(experiment.replace(byzantine={"attack": "none"}), on_host=True)
    reasons = {}
    for name, table in tables.items():
        try:
            attack = _build_checked_attack(experiment.replace(byzantine={"attack": table}), federation)
        except SettingError as error:
            reasons[name] = str(error).removeprefix(f"byzantine.attack {table['name']!r}").lstrip(": ")
            continue
        reason = _why_ineffective(table["name"], attack, federation, schedule)
        if not reason and "accuracy" not in federation.measures:
            reason = _why_accuracy_is_needed(table, attack, experiment)
        if reason:
            reasons[name] = reason
    return reasons


def _build_checked_attack(attacked: Experiment, federation: Federation) -> Attack:
    """Build the attack of an experiment with the checks that its run would make. Raises SettingError."""
    choice = attacked.byzantine.attack
    check_targets(attacked, federation.run_info.targets)
    check_combinations(attacked)
    supplied = {"run_info": federation.run_info, "function_setup": federation.function_setup}
    attack: Attack = registry.build("attack", choice.name, choice.params, **supplied)
    check_combinations(attacked, SimpleNamespace(attack=attack))  # now also those that depend on the built attack
    prepare_poisoning(SamplePoisoning(), attack, federation.dataset)
    return attack


def _why_ineffective(name: str, attack: Attack, federation: Federation, schedule: CohortSchedule | None) -> str:
    """Return why an attack could not act as it is meant to, or "". Only a Flower app has a `schedule`."""
    is_custom = names_custom_code(name)
    if is_custom and not federation.experiment.merges_models:
        fault = undeclared_omniscience(federation, attack)
        return f"it {fault}" if fault else ""
    if name != "statistics":
        return ""
    if schedule is not None:
        return "" if schedule.has_statistics else "the replies have no weights named running_..."
    return "" if federation.method.layout.statistics else "the model has no running statistics"


def _why_accuracy_is_needed(table: Table, attack: Attack, experiment: Experiment) -> str:
    """Return why the success of an attack cannot be scored without the accuracy, or "" if it can."""
    has_own_metrics = isinstance(attack, SampleAttack) or attack.metric_prefix
    if has_own_metrics:
        return ""
    if _is_backdoor(table["name"]):
        return 'the success of a backdoor needs "accuracy" among model.metrics'
    if needs_own_baseline(table, experiment):
        return 'the success of a label flip needs "accuracy" among model.metrics'
    return ""


def baseline_trigger(experiment: Experiment) -> Table:
    """Return the trigger parameters of the experiment's own backdoor, or {} if it has none."""
    attack = experiment.byzantine.attack
    if not _is_backdoor(attack.name):
        return {}
    return {key: attack.params[key] for key in TRIGGER_PARAMETERS if attack.params.get(key) is not None}


def check_triggers(experiment: Experiment, custom: Mapping[str, AttackSpec]) -> None:
    """Refuse a custom backdoor whose trigger is not the one that the baselines measure."""
    for label, entry in custom.items():
        differing = _differing_trigger_parameters(entry.parameters, experiment)
        if differing and names_custom_code(entry.attack) and _is_backdoor(entry.attack):
            raise SettingError(
                f"attacks: {label} sets {', '.join(differing)}, but a custom backdoor must have the trigger of the "
                "test's baselines; make byzantine.attack a backdoor with that trigger, and leave it out here"
            )


def _differing_trigger_parameters(parameters: Mapping[str, object], experiment: Experiment) -> list[str]:
    """Return the parameters of a backdoor that differ from the trigger of the baselines."""
    trigger = baseline_trigger(experiment)
    return [key for key, value in parameters.items() if key in TRIGGER_PARAMETERS and value != trigger.get(key)]


def needs_own_baseline(table: Table, experiment: Experiment) -> bool:
    """Return whether an attack has a success rate that the attack-free baseline does not measure."""
    if _is_backdoor(table["name"]):
        return bool(_differing_trigger_parameters(table, experiment))
    attack = registry.declared_class("attack", table["name"])
    return issubclass(attack, FunctionBackdoor) or (issubclass(attack, LabelFlip) and table.get("source") is not None)


def _is_backdoor(attack: str) -> bool:
    return issubclass(registry.declared_class("attack", attack), Backdoor)
