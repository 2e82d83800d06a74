"""Converts the attacks of a stress test to settings.

The *suite* is the fixed list of attacks in `suite.py`; an `AttackSpec` is an attack with its parameters. The
user may add *extra* attacks: built-in ones with other parameters, or *custom* ones, which are the user's code.

A backdoor's success is compared with that of its trigger on a clean model. The *baselines*, which are runs without
attackers, measure this for one trigger: that of the experiment's own backdoor, or else the default. So:

- A backdoor with that trigger shares the baselines.
- A built-in backdoor with another trigger gets its own baseline, as does a function that applies a trigger itself.
- A custom subclass of `Backdoor` whose parameters ask for another trigger is refused.
"""

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace

from fedgen import registry
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.function_backdoor import FunctionBackdoor
from fedgen.attacks.label_flip import LabelFlip
from fedgen.basics.json_types import Table
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError, suggest
from fedgen.server.compare.stress_test.criteria import ATTACK_FREE, HONEST_ONLY, NO_ATTACK
from fedgen.server.study.stress_test.rules import default_label
from fedgen.server.study.stress_test.suite import SUITE, WHOLE_SUITE, AttackSpec, Threat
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
    """Return the names that refer to the suite, and the extra attacks by their labels. Raises SettingError.

    >>> names, extra_attacks = split_attacks(["alie", {"name": "sign_flip", "scale": 4.0}])
    >>> names, list(extra_attacks)
    (['alie'], ['sign_flip(scale=4.0)'])
    """
    names: list[str] = []
    extra_attacks: dict[str, AttackSpec] = {}
    suite_names = (*SUITE, WHOLE_SUITE, NO_ATTACK)
    for attack in attacks:
        table = dict(attack) if isinstance(attack, Mapping) else {"name": attack}
        label = table.pop("label", "")
        name = table.get("name")
        if not isinstance(name, str):
            raise SettingError(f"attacks: expected a name, a class, a function or a table with a name, got {attack!r}")
        parameters = {key: value for key, value in table.items() if key != "name"}
        if name in suite_names and not (label or parameters):
            names.append(name)
            continue
        label = str(label or default_label(table))
        if label in (*suite_names, *extra_attacks, ATTACK_FREE, HONEST_ONLY):
            raise SettingError(f'attacks: {label!r} is given twice or reserved; name the attack with label = "..."')
        extra_attacks[label] = _build_spec(name, parameters)
    return names, extra_attacks


def _build_spec(name: str, parameters: Mapping[str, object]) -> AttackSpec:
    """Return the spec of an extra attack. Raises SettingError for an unknown name.

    Some names, such as "alie", are both built in and in the suite, which presets parameters. If the user gives
    parameters, such a name means the built-in attack without these presets.
    """
    if parameters and name in _built_in_names():
        return _import_spec(name, parameters)
    if name in SUITE:
        preset = SUITE[name]
        return replace(preset, parameters={**preset.parameters, **parameters})
    if name in _built_in_names() or names_custom_code(name):
        return _import_spec(name, parameters)
    if name != NO_ATTACK and registry.is_registered("attack", name):  # by `@register` in the user's code
        return _import_spec(name, parameters)
    suggestion = suggest(name, dict.fromkeys([*SUITE, *_built_in_names()]))
    raise SettingError(f"attacks: the suite has no {name!r}; {suggestion}; write your own as 'module:attack'")


def _built_in_names() -> list[str]:
    modules_by_name = registry.places("attack")
    return [name for name in modules_by_name if name != NO_ATTACK]


def _import_spec(name: str, parameters: Mapping[str, object]) -> AttackSpec:
    registry.find("attack", name)  # raises if it cannot be imported
    return AttackSpec(name, parameters)


def attack_table(spec: AttackSpec, experiment: Experiment, threat: Threat) -> Table:
    """Return the value of `byzantine.attack`. A boost scales the attackers' updates until they replace the model."""
    boost = {"boost": experiment.cohort_size / threat.per_round} if spec.boosted else {}
    trigger = baseline_trigger(experiment) if is_backdoor(spec.attack) else {}
    return {"name": spec.attack, **boost, **trigger, **spec.parameters}


def baseline_trigger(experiment: Experiment) -> Table:
    """Return the trigger parameters of the experiment's own backdoor, or {} if it has none."""
    attack = experiment.byzantine.attack
    if not is_backdoor(attack.name):
        return {}
    return {key: attack.params[key] for key in TRIGGER_PARAMETERS if attack.params.get(key) is not None}


def check_triggers(experiment: Experiment, extra_attacks: Mapping[str, AttackSpec]) -> None:
    """Refuse a custom backdoor whose trigger is not the one that the baselines measure."""
    for label, spec in extra_attacks.items():
        differing = _differing_trigger_parameters(spec.parameters, experiment)
        if differing and names_custom_code(spec.attack) and is_backdoor(spec.attack):
            raise SettingError(
                f"attacks: {label} sets {', '.join(differing)}, but a custom backdoor must have the trigger of the "
                "test's baselines; make byzantine.attack a backdoor with that trigger, and leave it out here"
            )


def _differing_trigger_parameters(parameters: Mapping[str, object], experiment: Experiment) -> list[str]:
    """Return the parameters of a backdoor that differ from the trigger of the baselines."""
    defaults = {field.name: field.default for field in fields(Backdoor)}
    trigger = defaults | baseline_trigger(experiment)
    return [key for key, value in parameters.items() if key in TRIGGER_PARAMETERS and value != trigger[key]]


def needs_own_baseline(table: Table, experiment: Experiment) -> bool:
    """Return whether an attack has a success rate that the attack-free baseline does not measure."""
    if is_backdoor(table["name"]):
        return bool(_differing_trigger_parameters(table, experiment))
    attack = registry.declared_class("attack", table["name"])
    is_targeted_label_flip = issubclass(attack, LabelFlip) and table.get("source") is not None
    applies_trigger_itself = issubclass(attack, FunctionBackdoor)
    return is_targeted_label_flip or applies_trigger_itself


def is_backdoor(attack: str) -> bool:
    """Return whether an attack is a `Backdoor`, and so has `TRIGGER_PARAMETERS`. A `FunctionBackdoor` has none."""
    return issubclass(registry.declared_class("attack", attack), Backdoor)
