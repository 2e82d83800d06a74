"""Notes on the limits of a run's attack and defence. Those on `aggregation.f` are in `bound_notes.py`."""

from fedgen.basics.notes import Note, Topic
from fedgen.contracts import Attack
from fedgen.custom.origin import names_custom_code
from fedgen.federation import Federation
from fedgen.federation.defaults.auto_rule import describe_auto
from fedgen.federation.notes.attack_probe import undeclared_omniscience
from fedgen.settings.choice import name_with_wrappers


def undefended_note(federation: Federation) -> str:
    """Say that a run is a baseline: its attack has no attackers or the reverse, or its rule is a plain mean."""
    experiment = federation.experiment
    byzantine = experiment.byzantine
    if byzantine.has_no_attackers_on_purpose and byzantine.attack.name != "none":
        return f"byzantine.attack {byzantine.attack.name!r} has no attackers, as byzantine.clients names none"
    if byzantine.clients and not byzantine.has_attack:
        return 'the Byzantine clients behave honestly, as byzantine.attack = "none"'
    is_attacked = byzantine.has_attack and byzantine.start < experiment.federation.rounds
    if not is_attacked or not federation.rule.linear or _method_bypasses_rule(federation):
        return ""
    rule = experiment.aggregation.rule.name
    defence = '"auto"'
    if federation.attack.gradient_samples and not experiment.merges_models:
        defence += ', or "learned_weights" for plain FedAvg whose clients use Adam'
    return f"Byzantine clients attack, and {rule!r} withstands none; for a defence, set aggregation.rule = {defence}"


def _method_bypasses_rule(federation: Federation) -> bool:
    traits = federation.method_traits
    if traits.one_shot or traits.own_server:  # it trains no model, or is a Flower app with its own strategy
        return True
    is_spsa = traits.replicated
    clients_share_directions = federation.experiment.training.method.params.get("shared")
    return is_spsa and not clients_share_directions


def auto_rule_note(federation: Federation) -> str:
    experiment = federation.experiment
    meaning = describe_auto(federation.unresolved, experiment)
    if not meaning:
        return ""
    is_filtered = any(each.name == "rare_inputs" for each in experiment.aggregation.wrappers)
    backdoors = (
        "'rare_inputs' does not stop every backdoor"
        if is_filtered
        else "it does not reliably stop backdoors (see the wrapper 'rare_inputs')"
    )
    return (
        f'aggregation.rule = "auto" is {meaning}; it limits untargeted attacks, but with non-IID data or unequal '
        f"clients it can be less accurate than the mean, and {backdoors}"
    )


def learned_weights_note(federation: Federation) -> str:
    section = federation.experiment.aggregation
    if section.rule.name != "learned_weights":
        return ""
    limits = "backdoors"
    if not section.f or all(each.name != "history" for each in section.wrappers):
        limits += ", nor a slow bias such as that of ALIE, which needs 'history' with a positive f"
    return (
        f"aggregation.rule is {name_with_wrappers(section.rule, section.wrappers)} with f = {section.f}; it trusts "
        f"{federation.rule.root_samples} held-out samples of the server, and does not stop {limits}"
    )


def flag_note(federation: Federation) -> str:
    rule = federation.experiment.aggregation.rule
    if rule.name != "flag" or rule.params["form"] != "unit" or not federation.experiment.byzantine.has_attack:
        return ""
    return Note(
        "aggregation.rule 'flag' counts an attacker as much as an honest client, as its authors' code does; "
        'its form = "weighted", which is fedgen\'s own, down-weights attackers',
        Topic.COMMON,
    )


def idle_filter_note(federation: Federation) -> str:
    if all(each.name != "rare_inputs" for each in federation.experiment.aggregation.wrappers):
        return ""
    from fedgen.aggregation.rare_inputs import examined_layers

    if examined_layers(federation.method.layout):
        return ""
    return Topic.COMBINATION.warning(
        "aggregation.wrappers 'rare_inputs' excludes nobody, as the clients train no weight matrix whose inputs it can "
        "compare; train more layers, or leave it out"
    )


def unlearning_note(federation: Federation) -> str:
    samples = federation.experiment.aggregation.unlearning_samples
    if not samples:
        return ""
    return (
        f"in the last round, the server unlearns backdoors with {samples} of the validation images; it removes "
        "small plain patches, but only weakens finely patterned or image-wide triggers"
    )


def omniscience_note(federation: Federation) -> str:
    """Name a custom attack that reads honest updates, although it receives only those of its own block."""
    section = federation.experiment.byzantine
    if not section.clients or not names_custom_code(section.attack.name):
        return ""
    attacks_each_neighbour = federation.attacks_inboxes(phase="train")  # it then sees that neighbour's whole inbox
    if attacks_each_neighbour:
        return ""
    problem = undeclared_omniscience(federation, federation.attack)
    if not problem:
        return ""
    return Topic.ATTACK.warning(f"byzantine.attack {section.attack.name!r} {problem}")


def success_rate_note(federation: Federation) -> str:
    """Say why an attack with a trigger has no success rate."""
    attack = federation.attack
    dataset = federation.dataset
    name = federation.experiment.byzantine.attack.name
    is_trigger_scored = any(each.is_triggered and each.split == "test" for each in federation.evaluations)
    if is_trigger_scored:
        return ""
    reports_all_metrics = bool(attack.metric_prefix)  # on the triggered samples, in place of a success rate
    if reports_all_metrics:
        return Topic.ATTACK.warning(
            f"byzantine.attack {name!r} changes no test sample, so it is not scored; check its trigger"
        )
    may_have_trigger = type(attack).triggered is not Attack.triggered
    if not may_have_trigger:
        return ""
    if federation.attack_units.triggered(attack, dataset.test_x[:8], dataset.test_y[:8]) is None:
        return ""
    if not federation.method_traits.predicts:
        method = federation.experiment.training.method.name
        why = f"training.method {method!r} trains no classifier; choose an attack without a trigger"
    elif "accuracy" not in federation.measures:
        where = "the result of training.evaluate" if federation.custom_evaluation else "model.metrics"
        why = f'the run measures no accuracy; add "accuracy" to {where}'
    else:
        why = "the attack applies to none of the test samples; check its classes"
    return Topic.ATTACK.warning(f"byzantine.attack {name!r} has no {attack.success_metric}, because {why}")
