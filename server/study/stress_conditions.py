"""Describes the conditions under which the scores of a stress test hold. Only a Flower app has `cases.schedule`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_criteria import (
    NO_ATTACK,
)
from fedgen.server.study.stress_app import find_note_about
from fedgen.server.study.stress_suite import (
    NO_RULE,
    VERSION,
    Case,
    StressPlan,
    StressRequest,
)
from fedgen.server.words import format_count, join_words
from fedgen.settings.experiment import Experiment


def describe_conditions(experiment: Experiment, cases: StressPlan, request: StressRequest, seeds: Sequence[int]) -> str:
    """Describe the attackers, rounds and seeds of a test in a few sentences."""
    if cases.schedule is None:
        cohort = experiment.cohort_size
        rounds = experiment.federation.rounds
        data = f"{request.split} data"
    else:
        cohort = cases.schedule.cohort
        rounds = cases.schedule.rounds
        data = "the app's data"
    suite = f"Suite {VERSION} (quick)" if request.quick else f"Suite {VERSION}"
    seed_noun = "seeds" if len(seeds) > 1 else "seed"
    sentences = [
        f"{suite}: {cases.threat.describe(experiment.data.clients, cohort)}.",
        f"Scores on {data} after {format_count(rounds, 'round')}, with {seed_noun} {join_words(map(str, seeds))}.",
        _describe_bounds(experiment, cases),
    ]
    return " ".join(filter(None, sentences))


def _describe_bounds(experiment: Experiment, cases: StressPlan) -> str:
    """State the rules' f for an app, in gossip, and where it is not the number of attackers in a round."""
    bounds = {}
    for (rule, attack), settings in cases.settings.items():
        if attack == NO_ATTACK:
            bounds[rule] = settings["aggregation.f"]
    if cases.schedule is not None:
        mean = "The mean stands for the app's own strategy"
        listed = ", ".join(f"f = {f} for {rule}" for rule, f in bounds.items() if f)
        return f"{mean}; {listed}." if listed else f"{mean}."
    rules_by_bound: dict[int, list[str]] = {}
    for rule, f in bounds.items():
        is_evident = not experiment.merges_models and (rule == "auto" or f in ("auto", cases.threat.per_round))
        if rule != "mean" and not is_evident:
            rules_by_bound.setdefault(f, []).append(rule)
    listed = "; ".join(f"f = {f} for {join_words(rules)}" for f, rules in rules_by_bound.items())
    return f"{listed}." if listed else ""


def describe_coverage(runs: Mapping[Case, Sequence[Run]]) -> str:
    """Say which parts of an app's replies the test covers. A run with both a rule and an attack knows most."""

    def what_it_lacks(case: Case) -> tuple[bool, bool]:
        rule, attack = case
        return rule == NO_RULE, attack == NO_ATTACK

    cases = sorted(runs, key=what_it_lacks)
    return find_note_about("coverage", [runs[case][0] for case in cases])
