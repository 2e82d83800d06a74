"""Converts the rules that a stress test compares to their labels and settings.

A *defence* is the {dotted key: value} of one rule: its name, its wrappers, and the number f of attackers that it is
told to tolerate. f is fixed here, so that a rule has the same one with and without an attack. The `threat` describes
the attackers. Only a Flower app has a `schedule`, the cohorts that it chooses.

For example, with two attackers in a round, "nnm+median" becomes:

    {"aggregation.f": 2, "aggregation.rule": "median", "aggregation.wrappers": ["nnm"]}
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.server.compare.stress_test.result import UNDEFENDED
from fedgen.server.study.planning.sweep_settings import dotted_items
from fedgen.server.study.stress_test.flower_app import CohortSchedule, build_on_host
from fedgen.server.study.stress_test.suite import NO_RULE, UNATTACKED, Threat
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.parsing import experiment_of
from fedgen.settings.predicates import RULES_CHOOSING_F
from fedgen.settings.sections import AggregationSection


def settings_by_rule(
    experiment: Experiment, rules: Sequence[object], threat: Threat, schedule: CohortSchedule | None, keeps_zero_f: bool
) -> dict[str, Table]:
    """Return the dotted settings of each rule by its label; without `rules`, those of the experiment's own.

    `keeps_zero_f` continues a test from before version 0.5, which derived no f in gossip or for a wrapped mean.
    """
    section = experiment.aggregation
    labelled_rules = [_parse_rule(rule) for rule in rules] or [_settings_of_experiments_rule(section)]
    attackers_in_app_round = 0
    if schedule is not None:
        attackers_in_app_round = schedule.max_attackers(with_values(experiment, byzantine={"clients": threat.clients}))
    defences: dict[str, Table] = {}
    for label, given_settings in labelled_rules:
        if label in (*defences, UNDEFENDED, UNATTACKED, NO_RULE):
            raise SettingError(f'rules: {label!r} is given twice, reserved or empty; name the rule with label = "..."')
        # A table of settings that names no rule applies to the experiment's rule, without its wrappers.
        settings = {"aggregation.rule": section.rule.model_dump(), "aggregation.wrappers": [], **given_settings}
        if schedule is not None and not _is_plain_mean(settings):
            f: int | str = _choose_f_for_app(experiment, label, settings, attackers_in_app_round, schedule)
        else:
            f = _choose_f(experiment, label, settings, threat, keeps_zero_f)
        settings.pop("aggregation.f", None)  # the user's value, which the choice of f has taken into account
        defences[label] = {"aggregation.f": f, **settings}
    return defences


# Reading the rules.


def _settings_of_experiments_rule(section: AggregationSection) -> tuple[str, Table]:
    label = "+".join(component.name for component in (*reversed(section.wrappers), section.rule))
    return label, {"aggregation.wrappers": [wrapper.model_dump() for wrapper in section.wrappers]}


def _parse_rule(rule: Any) -> tuple[str, Table]:
    """Convert a rule as `stress` accepts it to its label and its dotted settings.

    >>> _parse_rule("nnm+median")
    ('nnm+median', {'aggregation.rule': 'median', 'aggregation.wrappers': ['nnm']})
    >>> _parse_rule({"name": "flag", "iterations": 1})[0]
    'flag(iterations=1)'
    """
    if isinstance(rule, str):
        name, wrappers = _split_off_wrappers(rule)
        return _name(rule), {"aggregation.rule": name, "aggregation.wrappers": wrappers}
    if not isinstance(rule, Mapping):
        raise SettingError(f"rules: expected a name, a class, a function or a table, got {rule!r}")
    table = {key: value for key, value in rule.items() if key != "label"}
    if "name" in table:  # a rule with its parameters
        name, wrappers = _split_off_wrappers(str(table["name"]))
        label = str(rule.get("label", default_label(table)))
        return label, {"aggregation.rule": {**table, "name": name}, "aggregation.wrappers": wrappers}
    if "label" not in rule:
        raise SettingError(f"rules: {dict(rule)!r} needs a rule's name, or a label if it is a table of settings")
    return str(rule["label"]), dict(dotted_items(table))


def _split_off_wrappers(text: str) -> tuple[str, list[str]]:
    """Split "outer+inner+rule" into "rule" and ["inner", "outer"], which is the order of `aggregation.wrappers`."""
    *wrappers, name = [part.strip() for part in text.split("+")]
    return name, wrappers[::-1]


def default_label(table: Mapping[str, object]) -> str:
    """Name a rule or an attack with its parameters."""
    parameters = ", ".join(f"{key}={value}" for key, value in table.items() if key != "name")
    return _name(table) + (f"({parameters})" if parameters else "")


def _name(rule: Any) -> str:
    return str(rule["name"] if isinstance(rule, Mapping) else rule).removeprefix("__main__:")


# Choosing f.


def _is_plain_mean(settings: Table) -> bool:
    return _name(settings["aggregation.rule"]) == "mean" and not settings["aggregation.wrappers"]


def _choose_f(experiment: Experiment, label: str, settings: Table, threat: Threat, keeps_zero_f: bool) -> int | str:
    """Return the f that the user has set for this rule or for the experiment, or else one that fits the threat."""
    requested: int | str = settings.get("aggregation.f", experiment.aggregation.model_dump()["f"])
    if requested != "auto":
        return requested
    if _is_plain_mean(settings):
        return 0
    rule = _name(settings["aggregation.rule"])
    is_gossip = experiment.merges_models
    if keeps_zero_f and (is_gossip or rule == "mean"):
        return 0
    if rule in RULES_CHOOSING_F and not is_gossip:
        return "auto"
    return _f_of_attacked_run(experiment, label, settings, threat)


def _f_of_attacked_run(experiment: Experiment, label: str, settings: Table, threat: Threat) -> int:
    """Return the f that an attacked run derives, so that the rule's run without an attack can have it too."""
    attacked = {**settings, **threat.settings, "byzantine.attack": "none"}  # only the number of attackers matters
    try:
        federation = build_on_host(_with_settings(experiment, label, attacked))
    except SettingError:  # the study reports why it refuses these runs
        return threat.per_round
    return federation.experiment.aggregation.f


def _choose_f_for_app(
    experiment: Experiment, label: str, settings: Table, attackers: int, schedule: CohortSchedule
) -> int:
    """Return the f of a rule for an app that samples at most this many `attackers` in a round."""
    if _name(settings["aggregation.rule"]) == "auto":  # this rule aims to tolerate just under a quarter of the updates
        attackers = max(attackers, (schedule.min_replies - 1) // 4)
    return schedule.choose_f(label, _with_settings(experiment, label, settings), attackers)


def _with_settings(experiment: Experiment, label: str, settings: Table) -> Experiment:
    return experiment_of(experiment.model_dump(), source=f"rule {label}", overrides=deepcopy(settings))
