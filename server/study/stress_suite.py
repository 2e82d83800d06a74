"""The versioned suite of attacks of `fedgen stress`, and the runs that it derives from an experiment."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

from fedgen import registry
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.function_backdoor import FunctionBackdoor
from fedgen.attacks.label_flip import LabelFlip
from fedgen.attacks.sample_function import SampleAttack
from fedgen.basics.json_types import Table
from fedgen.data.hub import planning
from fedgen.data.poisoned_samples import SamplePoisoning
from fedgen.diagnostics.attack_probe import undeclared_omniscience
from fedgen.errors import SettingError, suggest
from fedgen.federation import Federation
from fedgen.federation.byzantine_bound import attackers_per_round
from fedgen.federation.checks import check_targets
from fedgen.federation.custom_poisoning import prepare_poisoning
from fedgen.machine.process import process_kept
from fedgen.server.compare.stress_criteria import ATTACK_FREE, HONEST_ONLY, NO_ATTACK
from fedgen.server.compare.stress_result import UNDEFENDED
from fedgen.server.study.stress_app import CohortSchedule
from fedgen.server.study.table import flat
from fedgen.settings.conflicts import check_combinations
from fedgen.settings.experiment import Experiment, experiment_of
from fedgen.settings.sections import AggregationSection

VERSION = 3
"""The version of the suite. Any change to `SUITE`, to `QUICK_ROUNDS` or to the two baselines needs a new one."""

WHOLE_SUITE = "suite"
"""Stands for all attacks of the suite, so that custom ones can be named beside them."""

QUICK_ROUNDS = 60
"""The largest number of rounds of a quick test."""


@dataclass(frozen=True)
class Entry:
    """An attack of the suite. If `boosted`, its `boost` is the number of updates per attacker (model replacement)."""

    attack: str
    parameters: Mapping[str, object] = field(default_factory=dict)
    quick: bool = False
    boosted: bool = False


SUITE: Mapping[str, Entry] = {
    "alie": Entry("alie", {"optimize": True}, quick=True),
    "ipm": Entry("ipm", {"optimize": True}, quick=True),
    "veiled": Entry("veiled", {"optimize": True}, quick=True),
    "drift": Entry("drift", {"strength": 2.0, "window": 30}),
    "min_max": Entry("min_max", {"perturbation": "std"}),
    "fang_trimmed_mean": Entry("fang_trimmed_mean", {"b": 2.0}),
    "poisoned_fl": Entry("poisoned_fl", {"scale": 8.0, "window": 50}, quick=True),
    "sign_flip": Entry("sign_flip", {"scale": 1.0}),
    "label_flip": Entry("label_flip"),
    "uniform": Entry("uniform", {"low": 0.0, "high": 1.0}, quick=True),
    "statistics": Entry("statistics", {"scale": -100.0}, quick=True),
    "backdoor": Entry("backdoor", {"share": 0.5}),
    "model_replacement": Entry("backdoor", {"share": 0.5}, boosted=True),
    "constrained_backdoor": Entry("constrained_backdoor", {"share": 0.5, "radius": 1.0, "noise": 1.5}, quick=True),
    "adaptive_backdoor": Entry("constrained_backdoor", {"share": 0.5, "optimize": True}, quick=True),
    "neurotoxin": Entry("neurotoxin", {"share": 0.5, "avoided": 0.05}, boosted=True),
    "dba": Entry("dba", {"share": 0.5, "parts": 4}),
    "optimized_trigger": Entry("backdoor", {"share": 0.5, "pattern": "optimized"}),
    "neuron_backdoor": Entry("neuron_backdoor", {"share": 0.5}),
}

MEAN: Table = {"aggregation.rule": "mean", "aggregation.wrappers": [], "aggregation.f": 0}

UNATTACKED = "no attackers"
"""Takes the place of a rule in the runs that measure an attack's success on a clean model."""

TRIGGER = ("target", "size", "corner", "value", "words", "raw", "pattern", "margin", "opacity", "trigger_steps")
"""The parameters that the suite takes from the experiment's own backdoor, if it has one."""


@dataclass(frozen=True)
class Threat:
    """The attackers of a stress test: `clients` as in [byzantine], and how many of them a round has."""

    clients: int | list[int]
    per_round: int
    per_cohort: int | None

    @classmethod
    def of(cls, experiment: Experiment, schedule: CohortSchedule | None = None) -> Threat:
        """Take the experiment's attackers; otherwise f of a round's updates, or a fifth if f is not set."""
        section, everyone = experiment.byzantine, experiment.data.clients
        cohort = experiment.cohort_size if schedule is None else schedule.cohort
        if section.clients:
            return cls(section.clients, attackers_per_round(experiment, cohort), section.per_cohort)
        if cohort < 3:
            raise SettingError(f"a stress test needs at least 3 clients in a round, not {cohort}; raise the cohort")
        per_round = experiment.aggregation.f or max(1, cohort // 5)
        fixed = cohort < everyone and experiment.privacy.epsilon is None and schedule is None
        return cls(per_round * everyone // cohort, per_round, per_round if fixed else None)


@dataclass(frozen=True)
class Cases:
    """The dotted settings by (rule, attack), without seeds, and the reasons for skipped attacks.

    The rule "" is the mean without any defence: in the two baselines, and under each attack. An attack with a goal of
    its own, such as a targeted label flip, also has a run of that mean without attackers, under the rule `UNATTACKED`.
    """

    settings: dict[tuple[str, str], Table]
    skipped: dict[str, str]
    threat: Threat
    schedule: CohortSchedule | None = None


def split_attacks(attacks: Sequence[object]) -> tuple[list[str], dict[str, Entry]]:
    """Return the names that refer to the suite, and all other attacks by their labels. Raises SettingError."""
    names: list[str] = []
    others: dict[str, Entry] = {}
    known = (*SUITE, WHOLE_SUITE, NO_ATTACK)
    for attack in attacks:
        table = dict(attack) if isinstance(attack, Mapping) else {"name": attack}
        label, name = table.pop("label", ""), table.get("name")
        if not isinstance(name, str):
            raise SettingError(f"attacks: expected a name, a class, a function or a table with a name, got {attack!r}")
        parameters = {key: value for key, value in table.items() if key != "name"}
        if name in known and not (label or parameters):
            names.append(name)
            continue
        label = str(label or _label(table))
        if label in (*known, *others, ATTACK_FREE, HONEST_ONLY):
            raise SettingError(f'attacks: {label!r} is given twice or reserved; name the attack with label = "..."')
        others[label] = _entry(name, parameters)
    return names, others


def _entry(name: str, parameters: Mapping[str, object]) -> Entry:
    """Return an attack as `byzantine.attack` defines it, or else the suite's with some parameters replaced."""
    built_in = [each for each in registry.places("attack") if each != NO_ATTACK]
    is_registered = name != NO_ATTACK and registry.is_registered("attack", name)
    if name in SUITE and not (parameters and name in built_in):
        return replace(SUITE[name], parameters={**SUITE[name].parameters, **parameters})
    if ":" not in name and name not in built_in and not is_registered:
        near = suggest(name, dict.fromkeys([*SUITE, *built_in]))
        raise SettingError(f"attacks: the suite has no {name!r}; {near}; write your own as 'module:attack'")
    registry.find("attack", name)
    return Entry(name, parameters)


def cases_of(
    experiment: Experiment,
    rules: Sequence[object],
    attacks: Sequence[object],
    quick: bool,
    schedule: CohortSchedule | None = None,
) -> Cases:
    """Plan the baselines, every rule without an attack, and the rules and the mean under each attack that applies."""
    names, custom = split_attacks(attacks)
    _check_triggers(experiment, custom)
    threat = Threat.of(experiment, schedule)
    defences = _defences(experiment, rules, threat, schedule)
    tables = {name: _attack_table(entry, experiment, threat) for name, entry in {**SUITE, **custom}.items()}
    inapplicable = _inapplicable_attacks(experiment, tables, schedule)
    if refused := [
        f"attacks: {name} does not apply: {inapplicable[name]}" for name in (*names, *custom) if name in inapplicable
    ]:
        raise SettingError("\n".join(refused))
    is_whole = WHOLE_SUITE in names or not attacks
    wanted = [name for name, entry in SUITE.items() if name in names or (is_whole and (entry.quick or not quick))]
    wanted += custom
    attackers: Table = {"byzantine.clients": threat.clients}
    if threat.per_cohort is not None:
        attackers["byzantine.per_cohort"] = threat.per_cohort
    # Flooded messages that differ by neighbour cancel each other, which would disarm every attack.
    in_gossip = {"byzantine.per_neighbour": True} if experiment.merges_models else {}
    # A backdoor without attackers measures the success rate that the trigger has on a clean model.
    trigger = "none" if "model_replacement" in inapplicable else {"name": "backdoor", **_trigger(experiment)}
    clean = {"byzantine.attack": trigger, "byzantine.clients": 0}
    mean = dict(MEAN)
    if experiment.aggregation.unlearning_samples:  # the baselines have no defence
        lr = AggregationSection().unlearning_lr
        mean |= {"aggregation.unlearning_samples": 0, "aggregation.unlearning_lr": lr}
    # Admission rejects updates that are not finite, which leaves the mean of the honest ones.
    absent = {"byzantine.attack": {"name": "garbage", "kind": "nan"}, **attackers}
    settings: dict[tuple[str, str], Table] = {("", ATTACK_FREE): mean | clean, ("", HONEST_ONLY): mean | absent}
    limits = {f"aggregation.{key}": getattr(AggregationSection(), key) for key in ("norm_limit", "statistics_limit")}
    undefended = mean | limits | {"aggregation.f": experiment.aggregation.f}  # the same runs as the rule "mean"
    for rule, defence in (defences | {"": undefended}).items():
        if rule:
            settings[rule, NO_ATTACK] = defence | clean
        for name in wanted:
            if name not in inapplicable:
                settings[rule, name] = {**defence, "byzantine.attack": tables[name], **attackers, **in_gossip}
    for name in wanted:
        if name not in inapplicable and _has_own_goal(tables[name], experiment):
            settings[UNATTACKED, name] = mean | {"byzantine.attack": tables[name], "byzantine.clients": 0}
    return Cases(settings, {name: inapplicable[name] for name in wanted if name in inapplicable}, threat, schedule)


def _trigger(experiment: Experiment) -> Table:
    """Return the trigger parameters of the experiment's own backdoor, or {} if it has none."""
    attack = experiment.byzantine.attack
    return (
        {key: attack.params[key] for key in TRIGGER if attack.params.get(key) is not None}
        if _is_backdoor(attack.name)
        else {}
    )


def _check_triggers(experiment: Experiment, custom: Mapping[str, Entry]) -> None:
    """Refuse a custom backdoor whose trigger is not the one that the baselines measure."""
    for label, entry in custom.items():
        differing = _other_trigger(entry.parameters, experiment)
        if differing and ":" in entry.attack and _is_backdoor(entry.attack):
            raise SettingError(
                f"attacks: {label} sets {', '.join(differing)}, but a custom backdoor must have the trigger of the "
                "test's baselines; make byzantine.attack a backdoor with that trigger, and leave it out here"
            )


def _other_trigger(parameters: Mapping[str, object], experiment: Experiment) -> list[str]:
    """Return the parameters of a backdoor that differ from the trigger of the baselines."""
    measured = _trigger(experiment)
    return [key for key, value in parameters.items() if key in TRIGGER and value != measured.get(key)]


def _has_own_goal(table: Table, experiment: Experiment) -> bool:
    """Return whether an attack has a success rate that the attack-free baseline does not measure."""
    if _is_backdoor(table["name"]):
        return bool(_other_trigger(table, experiment))
    attack = registry.declared_class("attack", table["name"])
    return issubclass(attack, FunctionBackdoor) or (issubclass(attack, LabelFlip) and table.get("source") is not None)


def _is_backdoor(attack: str) -> bool:
    return issubclass(registry.declared_class("attack", attack), Backdoor)


def _attack_table(entry: Entry, experiment: Experiment, threat: Threat) -> Table:
    boost = {"boost": experiment.cohort_size / threat.per_round} if entry.boosted else {}
    trigger = _trigger(experiment) if _is_backdoor(entry.attack) else {}
    return {"name": entry.attack, **boost, **trigger, **entry.parameters}


def _inapplicable_attacks(
    experiment: Experiment, tables: Mapping[str, Table], schedule: CohortSchedule | None
) -> dict[str, str]:
    """Return the attacks that do not apply to the experiment's data, model or method, with the reasons."""
    with process_kept(), planning():
        federation = Federation(experiment.replace(byzantine={"attack": "none"}), on_host=True)
    reasons = {}
    for name, table in tables.items():
        try:
            attacked = experiment.replace(byzantine={"attack": table})
            attack = attacked.byzantine.attack
            check_targets(attacked, federation.run_info.targets)
            check_combinations(attacked)
            supplied = {"run_info": federation.run_info, "function_setup": federation.function_setup}
            built = registry.build("attack", attack.name, attack.params, **supplied)
            check_combinations(attacked, SimpleNamespace(attack=built))
            prepare_poisoning(SamplePoisoning(), built, federation.dataset)
        except SettingError as error:
            reasons[name] = str(error).removeprefix(f"byzantine.attack {table['name']!r}").lstrip(": ")
            continue
        if ":" in attack.name and not experiment.merges_models and (fault := undeclared_omniscience(federation, built)):
            reasons[name] = f"it {fault}"
        elif attack.name == "statistics" and schedule is not None:
            reasons |= {} if schedule.has_statistics else {name: "the replies have no weights named running_..."}
        elif attack.name == "statistics" and not federation.method.layout.statistics:
            reasons[name] = "the model has no running statistics"
        elif "accuracy" in federation.measures or isinstance(built, SampleAttack) or built.metric_prefix:
            continue
        elif _is_backdoor(attack.name):
            reasons[name] = 'the success of a backdoor needs "accuracy" among model.metrics'
        elif _has_own_goal(table, experiment):
            reasons[name] = 'the success of a label flip needs "accuracy" among model.metrics'
    return reasons


def _defences(
    experiment: Experiment, rules: Sequence[object], threat: Threat, schedule: CohortSchedule | None
) -> dict[str, Table]:
    """Return the dotted settings of each rule by its label; without `rules`, those of the experiment's own."""
    section = experiment.aggregation
    wrappers = [each.model_dump() for each in section.wrappers]
    given = [_settings(rule) for rule in rules]
    own: Table = {"aggregation.rule": section.rule.model_dump(), "aggregation.wrappers": wrappers}
    own["label"] = "+".join(each.name for each in (*reversed(section.wrappers), section.rule))
    defences: dict[str, Table] = {}
    attackers = schedule.max_attackers(experiment.replace(byzantine={"clients": threat.clients})) if schedule else 0
    for named in given or [own]:
        label = str(named.pop("label"))
        if label in (*defences, UNDEFENDED, UNATTACKED, ""):
            raise SettingError(f'rules: {label!r} is given twice, reserved or empty; name the rule with label = "..."')
        settings = {"aggregation.rule": own["aggregation.rule"], "aggregation.wrappers": [], **named}
        chooses_f = _name(settings["aggregation.rule"]) in ("auto", "mean") or experiment.merges_models
        defences[label] = {"aggregation.f": section.f or (0 if chooses_f else threat.per_round), **settings}
        if schedule is not None and (_name(settings["aggregation.rule"]) != "mean" or settings["aggregation.wrappers"]):
            defences[label]["aggregation.f"] = _bound_for_app(experiment, label, settings, attackers, schedule)
    return defences


def _bound_for_app(
    experiment: Experiment, label: str, settings: Table, attackers: int, schedule: CohortSchedule
) -> int:
    """Return the f of a rule for an app that samples at most this many `attackers` in a round."""
    if _name(settings["aggregation.rule"]) == "auto":
        attackers = max(attackers, (schedule.min_replies - 1) // 4)
    defended = experiment_of(experiment.model_dump(), f"rule {label}", deepcopy(settings))
    return schedule.bound_for(label, defended, attackers)


def _settings(rule: Any) -> Table:
    """Convert a rule as `stress` accepts it to dotted settings with a "label".

    >>> _settings("nnm+median")
    {'label': 'nnm+median', 'aggregation.rule': 'median', 'aggregation.wrappers': ['nnm']}
    >>> _settings({"name": "flag", "iterations": 1})["label"]
    'flag(iterations=1)'
    """
    if isinstance(rule, str):
        *wrappers, name = (part.strip() for part in rule.split("+"))
        return {"label": _name(rule), "aggregation.rule": name, "aggregation.wrappers": wrappers[::-1]}
    if not isinstance(rule, Mapping):
        raise SettingError(f"rules: expected a name, a class, a function or a table, got {rule!r}")
    table = {key: value for key, value in rule.items() if key != "label"}
    if "name" not in table:
        if "label" not in rule:
            raise SettingError(f"rules: {dict(rule)!r} needs a rule's name, or a label if it is a table of settings")
        return {"label": rule["label"], **dict(flat(table))}
    label = rule.get("label", _label(table))
    named = _settings(str(table["name"]))
    return {**named, "label": label, "aggregation.rule": {**table, "name": named["aggregation.rule"]}}


def _label(table: Mapping[str, object]) -> str:
    parameters = ", ".join(f"{key}={value}" for key, value in table.items() if key != "name")
    return _name(table) + (f"({parameters})" if parameters else "")


def _name(rule: Any) -> str:
    return str(rule["name"] if isinstance(rule, Mapping) else rule).removeprefix("__main__:")
