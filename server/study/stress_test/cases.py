"""Plans the cases of a stress test. A *case* is a pair (rule, attack) with the settings of its runs:

- (rule, attack) and (rule, NO_ATTACK): each tested rule, or *defence*, under each attack and without any.
- (NO_RULE, attack): the undefended mean, which shows whether the attack does harm at all.
- (NO_RULE, ATTACK_FREE) and (NO_RULE, HONEST_ONLY): the *baselines*, a mean of all clients and of the honest ones.
- (UNATTACKED, attack): how often a clean model meets the goal of an attack such as a targeted label flip.
"""

from collections.abc import Mapping, Sequence

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.server.compare.stress_test.criteria import ATTACK_FREE, HONEST_ONLY, NO_ATTACK
from fedgen.server.study.stress_test.applicability import inapplicable_attacks
from fedgen.server.study.stress_test.attacks import (
    attack_table,
    baseline_trigger,
    check_triggers,
    needs_own_baseline,
    split_attacks,
)
from fedgen.server.study.stress_test.flower_app import CohortSchedule
from fedgen.server.study.stress_test.rules import settings_by_rule
from fedgen.server.study.stress_test.suite import (
    MEAN_SETTINGS,
    NO_RULE,
    SUITE,
    UNATTACKED,
    VERSION,
    WHOLE_SUITE,
    Case,
    StressPlan,
    Threat,
)
from fedgen.settings.combinations import Stage
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import AggregationSection


def plan_cases(
    experiment: Experiment,
    rules: Sequence[object],
    attacks: Sequence[object],
    quick: bool,
    schedule: CohortSchedule | None = None,
    keeps_zero_f: bool = False,
    version: int = VERSION,
) -> StressPlan:
    """Plan all cases with the attacks that apply to the experiment.

    Args:
        experiment: The experiment under test.
        rules, attacks, quick: As in `fedgen.stress`.
        schedule: For a Flower app, the cohorts that it chooses.
        keeps_zero_f: Whether the test began before version 0.5, with f = 0 as the default.
        version: The version of the suite. Naming an attack of a later one selects that version.
    """
    names, extra_attacks = split_attacks(attacks)  # those of the standard suite, and all others
    check_triggers(experiment, extra_attacks)
    threat = Threat.of(experiment, schedule)  # which clients attack, and how many in a round
    defences = settings_by_rule(experiment, rules, threat, schedule, keeps_zero_f)
    tables = {name: attack_table(entry, experiment, threat) for name, entry in {**SUITE, **extra_attacks}.items()}
    stage = Stage.NEW_RUN if version >= 4 else Stage.BUILD  # an earlier test keeps attacks that a new run refuses
    inapplicable = inapplicable_attacks(experiment, tables, schedule, stage)

    # An attack that does not apply is refused if the user has named it, and otherwise skipped.
    refused = [name for name in (*names, *extra_attacks) if name in inapplicable]
    if refused:
        raise SettingError("\n".join(f"attacks: {name} does not apply: {inapplicable[name]}" for name in refused))
    version = max([version, *(SUITE[name].since for name in names if name in SUITE)])
    from_suite = _select_from_suite(names if attacks else [WHOLE_SUITE], quick, version)
    wanted = [*from_suite, *extra_attacks]
    skipped = {name: inapplicable[name] for name in wanted if name in inapplicable}
    applicable = {name: tables[name] for name in wanted if name not in inapplicable}

    no_attack: Table = {"byzantine.attack": "none", "byzantine.clients": 0}
    allows_backdoors = "model_replacement" not in inapplicable  # one of the suite's backdoors
    if allows_backdoors:
        # A backdoor without attackers measures the success rate that the trigger has on a clean model.
        no_attack["byzantine.attack"] = {"name": "backdoor", **baseline_trigger(experiment)}
    settings = _settings_by_case(experiment, defences, applicable, no_attack, threat)
    return StressPlan(settings, skipped, threat, schedule, version)


def _select_from_suite(names: Sequence[str], quick: bool, version: int) -> list[str]:
    """Return the named attacks in the suite's order. In a quick test, `WHOLE_SUITE` stands for the quick ones."""
    selected = set(names)
    if WHOLE_SUITE in names:
        selected.update(name for name, entry in SUITE.items() if entry.since <= version and (entry.quick or not quick))
    return [name for name in SUITE if name in selected]


def _settings_by_case(
    experiment: Experiment,
    defences: Mapping[str, Table],
    attacks: Mapping[str, Table],
    no_attack: Table,
    threat: Threat,
) -> dict[Case, Table]:
    """Return the dotted settings of all cases that the top of this file lists."""
    defaults = AggregationSection()
    mean = dict(MEAN_SETTINGS)
    if experiment.aggregation.unlearning_samples:  # the baselines have no defence
        mean |= {"aggregation.unlearning_samples": 0, "aggregation.unlearning_lr": defaults.unlearning_lr}
    # Admission rejects updates that are not finite, which leaves the mean of the honest ones.
    rejected_attackers = {"byzantine.attack": {"name": "garbage", "kind": "nan"}, **threat.settings}
    settings = {(NO_RULE, ATTACK_FREE): mean | no_attack, (NO_RULE, HONEST_ONLY): mean | rejected_attackers}

    undefended = mean | {  # without the experiment's own limits on updates, which are a defence too
        "aggregation.norm_limit": defaults.norm_limit,
        "aggregation.statistics_limit": defaults.statistics_limit,
        "aggregation.f": experiment.aggregation.f,  # so that it shares its runs with the rule "mean"
    }
    attackers = dict(threat.settings)
    # In gossip, attackers tailor their model to each neighbour. SPSA floods messages instead, which must be equal.
    if experiment.merges_models:
        attackers["byzantine.per_neighbour"] = experiment.byzantine.acts_on == "model"
    attack_settings = {name: {"byzantine.attack": attack, **attackers} for name, attack in attacks.items()}
    for rule, defence in defences.items():
        settings[rule, NO_ATTACK] = defence | no_attack
        for name in attacks:
            settings[rule, name] = defence | attack_settings[name]
    for name in attacks:
        settings[NO_RULE, name] = undefended | attack_settings[name]

    for name, attack in attacks.items():
        if needs_own_baseline(attack, experiment):
            settings[UNATTACKED, name] = mean | {"byzantine.attack": attack, "byzantine.clients": 0}
    return settings
