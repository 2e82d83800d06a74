"""Server optimisers in synchronous gossip, on a ring and on a complete graph."""

from itertools import product

from benchmarks.gossip.label_skew import home, peers_accuracy
from benchmarks.gossip.setting import Tables, experiment
from benchmarks.helpers.harness import table
from benchmarks.helpers.kept_runs import kept_run

SETTING: Tables = {
    "data": {"clients": 8, "partition": {"name": "dirichlet", "alpha": 0.1}},
    "federation": {"mode": "gossip", "rounds": 20},
    "gossip": {"mixing": "average", "seed_agreement": True},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}
OPTIMIZERS = {
    "no optimiser": {"name": "sgd"},
    "momentum 0.9": {"name": "sgd", "momentum": 0.9},
    "Adam at 0.01": {"name": "adam", "lr": 0.01},
}


def server_optimizers(seeds: list[int], tiny: bool) -> str:
    """Digits over eight peers with Dirichlet 0.1: the peers' mean accuracy in % after 20 rounds, without tuning."""
    length: Tables = {"federation": {"rounds": 1}} if tiny else {}
    rows = {topology: [topology] for topology in ("ring", "complete")}
    for topology, optimizer in product(rows, OPTIMIZERS.values()):
        case: Tables = {"gossip": {"topology": topology}, "federation": {"server_optimizer": optimizer}}
        experiments = (experiment(case, length, {"experiment": {"seed": seed}}, base=SETTING) for seed in seeds)
        rows[topology].append(peers_accuracy([kept_run(each, home(tiny)) for each in experiments]))
    return table(["graph", *OPTIMIZERS], list(rows.values()))
