"""Finds the attacks of a stress test that do not apply to an experiment's data, model or method.

An attack's `table` is its value of `byzantine.attack`, such as {"name": "sign_flip", "scale": 1.0}. Only a Flower app
has a `schedule`, which describes the replies in its runs without an attack.
"""

from collections.abc import Mapping
from types import SimpleNamespace

from fedgen import registry
from fedgen.attacks.sample_function import SampleAttack
from fedgen.basics.json_types import Table
from fedgen.contracts import Attack
from fedgen.custom.origin import names_custom_code
from fedgen.data.hub_models import without_loading_large_models
from fedgen.data.torch_sets.poisoned_samples import SamplePoisoning
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.attack_units import UnitConverter
from fedgen.federation.data.custom_poisoning import prepare_poisoning
from fedgen.federation.notes.attack_probe import undeclared_omniscience
from fedgen.federation.target_checks import check_targets
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.run.coordinator import preparing_on_worker
from fedgen.server.study.stress_test.attacks import is_backdoor, needs_own_baseline
from fedgen.server.study.stress_test.flower_app import CohortSchedule
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations, find_conflicts
from fedgen.settings.experiment import Experiment, with_values


def inapplicable_attacks(
    experiment: Experiment, tables: Mapping[str, Table], schedule: CohortSchedule | None, stage: Stage
) -> dict[str, str]:
    """Return the attacks that do not apply to the experiment's data, model or method by a stage, with the reasons."""
    with restoring_torch_settings(), without_loading_large_models(), preparing_on_worker(experiment):
        federation = Federation(with_values(experiment, byzantine={"attack": "none"}), on_host=True)
    other_conflicts = find_conflicts(federation.unresolved, federation, stage)
    reasons = {}
    for name, table in tables.items():
        try:
            attacked = with_values(experiment, byzantine={"attack": table})
            attack = _build_checked_attack(attacked, federation, stage, other_conflicts)
        except SettingError as error:
            reasons[name] = str(error).removeprefix(f"byzantine.attack {table['name']!r}").lstrip(": ")
            continue
        reason = _why_ineffective(table["name"], attack, federation, schedule)
        if not reason and "accuracy" not in federation.measures:
            reason = _why_accuracy_is_needed(table, attack, experiment)
        if reason:
            reasons[name] = reason
    return reasons


def _build_checked_attack(
    attacked: Experiment, federation: Federation, stage: Stage, other_conflicts: list[str]
) -> Attack:
    """Build an experiment's attack with the checks of a run, except those that fail without it. Raises SettingError."""
    choice = attacked.byzantine.attack
    check_targets(attacked, federation.run_info.targets)
    check_combinations(attacked)
    supplied = {"run_info": federation.run_info, "function_setup": federation.function_setup}
    attack: Attack = registry.build("attack", choice.name, choice.params, **supplied)
    units = UnitConverter(scaling=None)  # this `run_info` shows the attack the scaling
    built = SimpleNamespace(attack=attack, attack_units=units, run_info=federation.run_info, dataset=federation.dataset)
    if conflicts := [each for each in find_conflicts(attacked, built, stage) if each not in other_conflicts]:
        raise SettingError("\n".join(conflicts))
    prepare_poisoning(SamplePoisoning(), attack, federation.dataset)  # raises if it cannot poison these samples
    return attack


def _why_ineffective(name: str, attack: Attack, federation: Federation, schedule: CohortSchedule | None) -> str:
    """Return why an attack could not act as it is meant to, or ""."""
    is_gossip = federation.experiment.merges_models
    if names_custom_code(name) and not is_gossip:
        # An attack that reads the honest updates must declare that, or else it sees only some of them.
        fault = undeclared_omniscience(federation, attack)
        return f"it {fault}" if fault else ""
    if name != "statistics":  # the attack on running statistics, such as those of BatchNorm
        return ""
    if schedule is not None:
        return "" if schedule.has_statistics else "the replies have no weights named running_..."
    return "" if federation.method.layout.statistics else "the model has no running statistics"


def _why_accuracy_is_needed(table: Table, attack: Attack, experiment: Experiment) -> str:
    """Return why the success of an attack cannot be scored without the accuracy, or "" if it can."""
    has_own_metrics = isinstance(attack, SampleAttack) or attack.metric_prefix
    if has_own_metrics:
        return ""
    if is_backdoor(table["name"]):
        return 'the success of a backdoor needs "accuracy" among model.metrics'
    if needs_own_baseline(table, experiment):
        return 'the success of a label flip needs "accuracy" among model.metrics'
    return ""
