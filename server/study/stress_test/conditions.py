"""Describes the conditions under which the scores of a stress test hold. Only a Flower app has `plan.schedule`."""

from collections.abc import Mapping, Sequence

from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_test.criteria import NO_ATTACK
from fedgen.server.formatting import format_count, join_words
from fedgen.server.study.stress_test.flower_app import find_note_about
from fedgen.server.study.stress_test.suite import NO_RULE, VERSION, Case, StressPlan, StressRequest
from fedgen.settings.experiment import Experiment


def describe_conditions(experiment: Experiment, plan: StressPlan, request: StressRequest, seeds: Sequence[int]) -> str:
    """Describe the attackers, rounds and seeds of a test in a few sentences."""
    if plan.schedule is None:
        cohort = experiment.cohort_size
        rounds = experiment.federation.rounds
        data = f"{request.split} data"
    else:
        cohort = plan.schedule.cohort
        rounds = plan.schedule.rounds
        data = "the app's data"
    suite = f"Suite {plan.version} (quick)" if request.quick else f"Suite {plan.version}"
    seed_noun = "seeds" if len(seeds) > 1 else "seed"
    sentences = [
        f"{suite}: {plan.threat.describe(experiment.data.clients, cohort)}.",
        f"Scores on {data} after {format_count(rounds, 'round')}, with {seed_noun} {join_words(map(str, seeds))}.",
        _describe_f(experiment, plan),
    ]
    if plan.version < VERSION:
        sentences.append(f"This folder keeps its suite; a new folder gets suite {VERSION}, with more attacks.")
    return " ".join(filter(None, sentences))


def _describe_f(experiment: Experiment, plan: StressPlan) -> str:
    """State the number f of attackers that each rule is told to tolerate, unless a reader would assume it."""
    f_by_rule = {}
    for (rule, attack), settings in plan.settings.items():
        if attack == NO_ATTACK:  # each rule has one such case, and the same f in all others
            f_by_rule[rule] = settings["aggregation.f"]
    if plan.schedule is not None:
        return _describe_f_of_app(f_by_rule)
    is_gossip = experiment.merges_models  # f then counts the attackers among a peer's neighbours
    rules_by_f: dict[int, list[str]] = {}
    for rule, f in f_by_rule.items():
        is_automatic = rule == "auto" or f == "auto"
        is_evident = not is_gossip and (is_automatic or f == plan.threat.per_round)
        if rule != "mean" and not is_evident:
            rules_by_f.setdefault(f, []).append(rule)
    listed = "; ".join(f"f = {f} for {join_words(rules)}" for f, rules in rules_by_f.items())
    return f"{listed}." if listed else ""


def _describe_f_of_app(f_by_rule: Mapping[str, int]) -> str:
    about_mean = "The mean stands for the app's own strategy"
    listed = ", ".join(f"f = {f} for {rule}" for rule, f in f_by_rule.items() if f)
    return f"{about_mean}; {listed}." if listed else f"{about_mean}."


def describe_coverage(runs: Mapping[Case, Sequence[Run]]) -> str:
    """Return the note in which a run of an app says which parts of the replies its rule and its attack cover."""
    # A run's note names only what acts in that run, so prefer the cases of the tested rules under an attack.
    tested = [(rule, attack) for rule, attack in runs if rule != NO_RULE]
    attacked = [(rule, attack) for rule, attack in tested if attack != NO_ATTACK]
    by_preference = dict.fromkeys([*attacked, *tested, *runs])
    return find_note_about("coverage", [runs[case][0] for case in by_preference])
