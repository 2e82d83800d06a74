"""Two cores of this machine against one, in turns, and what sixteen would bring.

python -m benchmarks.workers [--tiny] [--rounds N] [--turns N] [EXAMPLE ...]

The time is that of all rounds, without what is read before and drawn after them.
"""

import argparse
import os
import resource
import sys
import tempfile
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from pathlib import Path
from statistics import median
from time import process_time

from benchmarks.helpers.harness import ROOT, header, table
from fedgen import Experiment, Observer, Plan, RoundRecord, load_experiment, registry, run
from fedgen.server.pools import pool

CNN = Experiment(
    data={"dataset": "mnist", "clients": 100, "partition": "iid"},
    model={"name": "cnn"},
    training={"steps": 2},
    federation={"cohort": 40, "rounds": 4, "evaluate_every": 4},
)
"""Rounds of 3 s on one core."""

TINY = CNN.replace(
    data={"dataset": "digits", "clients": 20}, model={"name": "mlp"}, federation={"cohort": 10, "rounds": 2}
)

GOSSIP = Experiment(
    data={"dataset": {"name": "benchmarks.gossip.setting:DrawnDigits", "samples": 22_000}, "clients": 1000},
    federation={"mode": "gossip", "rounds": 12, "evaluate_every": 12},
    gossip={"seed_agreement": False},
)


@dataclass
class Spent:
    """rounds_s: wall time of the rounds.  own_s, workers_s: of processors, by this process and its workers.  blocks: of
    a round."""

    rounds_s: float = 0.0
    own_s: float = 0.0
    workers_s: float = 0.0
    blocks: int = 1

    def with_cores(self, cores: int) -> float:
        """Wall time with so many: this process works alone, then each core has as many blocks as the others, or one
        less."""
        return self.own_s + self.workers_s * ceil(self.blocks / cores) / self.blocks


class Watch(Observer):
    def __init__(self) -> None:
        self.spent = Spent()

    def start(self, plan: Plan) -> None:
        experiment = plan.experiment
        self.spent.blocks = ceil(experiment.cohort_size / int(experiment.training.block))
        self.began = process_time()

    def round(self, record: RoundRecord) -> None:
        self.spent.rounds_s += sum(record.seconds.values())
        self.spent.own_s = process_time() - self.began


def run_case(experiment: Experiment, cores: int) -> Spent:
    watch = Watch()
    pool.SHARE.cores = cores
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with tempfile.TemporaryDirectory() as folder:
        run(experiment.replace(tracking={"report": False}), Path(folder) / "run", observers=[watch])
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    watch.spent.workers_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return watch.spent


def measure(title: str, experiment: Experiment, turns: int) -> list[str]:
    """A row of the table."""
    pairs = [(run_case(experiment, 1), run_case(experiment, 2)) for _ in range(turns)]
    one, two = (median(each.rounds_s for each in spent) for spent in zip(*pairs, strict=True))
    alone_s = median(alone.own_s for alone, _ in pairs)
    by_processors = [f"{median(alone_s / beside.with_cores(cores) for _, beside in pairs):.2f}" for cores in (2, 16)]
    own_s, workers_s = (
        median(values) for values in zip(*((each.own_s, each.workers_s) for _, each in pairs), strict=True)
    )
    spent = [f"{alone_s:.2f}", f"{own_s:.2f} + {workers_s:.2f}", *by_processors]
    return [title, str(pairs[0][1].blocks), f"{one:.2f}", f"{two:.2f}", f"{one / two:.2f}", *spent]


def examples(names: Sequence[str], rounds: int) -> Mapping[str, Experiment]:
    """{name: experiment} of examples/, with fewer rounds where these are more."""
    os.chdir(ROOT / "examples")
    registry.search_in(["."])
    found = {name: load_experiment(f"{name}.toml") for name in names}
    return {
        name: each.replace(federation={"rounds": min(rounds, each.federation.rounds)}) for name, each in found.items()
    }


def main(cases: Mapping[str, Experiment], turns: int) -> None:
    warnings.filterwarnings("ignore")
    rows = []
    for title, experiment in cases.items():
        rows.append(measure(title, experiment, turns))
        print(*rows[-1], sep="  ", file=sys.stderr, flush=True)
    print(header("python -m benchmarks.workers"))
    print()
    columns = ("experiment", "blocks", "one core, s", "two cores, s", "ratio")
    computed = ("CPU s alone", "CPU s of run + workers", "so two cores", "so sixteen cores")
    print(table((*columns, *computed), rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.workers")
    parser.add_argument("examples", nargs="*", metavar="EXAMPLE", help="of examples/, in place of the CNN and gossip")
    parser.add_argument("--tiny", action="store_true", help="a run of a second")
    parser.add_argument("--rounds", type=int, default=10, help="most rounds of an example")
    parser.add_argument("--turns", type=int, default=3)
    given = parser.parse_args()
    if given.tiny:
        main({"MLP": TINY}, 1)
    else:
        main(examples(given.examples, given.rounds) or {"CNN, 40 clients": CNN, "1,000 peers": GOSSIP}, given.turns)
