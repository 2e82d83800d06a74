"""Rounds, or ticks, to an accuracy: by graph, with Delta-Sum and in virtual time."""

from statistics import median
from typing import Any

from benchmarks.gossip.setting import (
    CORRECTED,
    MERGES,
    SUMMED,
    TOPOLOGIES,
    History,
    Tables,
    first,
    histories,
    rounded,
)
from benchmarks.helpers.harness import table

ADDED_UP: dict[str, Tables] = {"delta_sum, corrected": {"aggregation": SUMMED}}


def cell(seeds: list[int], *changes: Tables) -> str:
    """ "rounds to 80 % / to 90 % / until the tenth percentile has 90 %", the last mean accuracy behind them."""
    found = histories(seeds, *changes)
    levels = (("accuracy", 0.8), ("accuracy", 0.9), ("p10_accuracy", 0.9))
    words = " / ".join(rounded(median(first(each[name], level) for each in found)) for name, level in levels)
    return f"{words} ({median(float(each['accuracy'][-1]) for each in found):.3f})"


def topologies(seeds: list[int], tiny: bool) -> str:
    """Rounds by topology and merge: to 80 %, to 90 %, until the tenth percentile has 90 % (last mean accuracy)."""

    def run_case(name: str, merge: str) -> Tables:
        rounds = 10 if tiny else 600 if merge == "plain" else 350 if name == "ring" else 150
        return {"federation": {"rounds": rounds, **every(merge)}, "gossip": {"topology": TOPOLOGIES[name]}}

    rows = [
        [name, *(cell(seeds, changes, run_case(name, merge)) for merge, changes in MERGES.items())]
        for name in list(TOPOLOGIES)[: 1 if tiny else None]
    ]
    return table(("topology", *MERGES), rows)


def every(merge: str, rounds: int = 1) -> dict[str, int]:
    """Rounds between evaluations; more for plain averaging, which needs more rounds."""
    return {"evaluate_every": 5 * rounds if merge == "plain" else rounds}


def events(seeds: list[int], tiny: bool) -> str:
    """Virtual time: 50 peers, 8-regular, 8 to 12 ticks per training, a full inbox of all neighbours; ticks."""
    longest = {"plain": 8_000}
    rows = []
    for merge, changes in {**MERGES, **ADDED_UP}.items():
        setting: Tables = {
            "data": {"clients": 50},
            "federation": {"rounds": 60 if tiny else longest.get(merge, 1_500), **every(merge, 5)},
            "gossip": {"clock": "events", "topology": TOPOLOGIES["8-regular"]},
        }
        found = histories(seeds, setting, changes)
        rows.append([merge, *(each_seed(found, level) for level in (0.8, 0.9))])
    return table(("merge", "80 %: median (each seed)", "90 %: median (each seed)"), rows)


def each_seed(found: list[History], level: float) -> str:
    """Median of the times to reach a level, and those of the seeds."""
    reached = [first(each["accuracy"], level) for each in found]
    return f"{rounded(median(reached))} ({', '.join(map(rounded, reached))})"


def delta(seeds: list[int], tiny: bool) -> str:
    """Sum of the changes in training (delta_sum): to 80 %, 90 %, tenth percentile (last mean accuracy)."""
    merges: dict[str, Tables] = {
        "mean, corrected": {"aggregation": CORRECTED},
        "delta_sum": {"aggregation": {"wrappers": ["delta_sum"]}},
        **ADDED_UP,
    }
    graphs = [name for name in TOPOLOGIES if name != "ring"][: 1 if tiny else None]

    def run_case(name: str) -> Tables:
        return {"federation": {"rounds": 10 if tiny else 150}, "gossip": {"topology": TOPOLOGIES[name]}}

    rows = [[merge, *(cell(seeds, run_case(name), changes) for name in graphs)] for merge, changes in merges.items()]
    return table(("merge", *graphs), rows)


PARTS: dict[str, Any] = {
    "topologies": topologies,
    "delta": delta,
    "events": events,
}
