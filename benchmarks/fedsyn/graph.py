"""FedSyn on a graph, where peers begin with weights of their own or agree on them."""

from __future__ import annotations

import tempfile
from pathlib import Path

import numpy as np

from benchmarks.fedsyn.setting import Tables, merged, trained
from benchmarks.gossip.curves import save
from benchmarks.harness import table
from fedgen import Experiment, run
from fedgen.server.drawing.curves import by_round

DIGITS: Tables = {
    "model": {
        "networks": {"name": "mlp", "spectral": False},
        "augment": [{"name": "affine", "rotation": 8.0, "scale": 0.08, "shear": 0.08, "shift": 0.06}],
        "vary": [{"name": "affine", "rotation": 5.0, "scale": 0.05, "shear": 0.05, "shift": 0.05}],
        "diversity": 0.05,
    },
    "training": {"batch_size": 32, "optimizer": {"name": "adam", "lr": 2e-3, "beta1": 0.5, "beta2": 0.9}, "block": 5},
}
MERGES: dict[str, Tables] = {
    "own weights, plain": {},
    "own weights, corrected": {"aggregation": {"wrappers": ["variance_correction"]}},
    "agreed weights": {"gossip": {"seed_agreement": True}},
    "star": {"federation": {"mode": "star", "cohort": 1.0}},
}


def graph(seeds: list[int], tiny: bool) -> str:
    """Digits over 8 peers, 4-regular, Dirichlet 1, 20 steps a round: mean TSTR of a 3-NN over the peers' own
    generators, by round."""
    rounds, every = (4, 2) if tiny else (40, 8)
    topology = {"name": "k_regular", "degree": 4}
    series, rows = {}, []
    for name, merge in MERGES.items():
        of_graph: Tables = {} if name == "star" else {"gossip": {"topology": topology, **merge.get("gossip", {})}}
        found = []
        for seed in seeds:
            tables = merged(
                DIGITS,
                {"experiment": {"seed": seed}},
                {"data": {"clients": 8, "partition": {"name": "dirichlet", "alpha": 1.0}}},
                trained({"name": "fedsyn", "classifiers": ["knn"]}, rounds, steps=20),
                {"federation": {"mode": "gossip", "evaluate_every": every}},
                merge,
                of_graph,
            )
            with tempfile.TemporaryDirectory() as folder:
                result = run(Experiment(**tables), Path(folder) / "run")
            found.append(np.array(result.history["tstr_knn_accuracy"]))
        evaluated = np.flatnonzero(np.isfinite(found[0]))
        values = np.mean(found, axis=0)[evaluated]
        series[name] = (evaluated + 1).tolist(), values.tolist()
        rows.append([name, *(f"{values[place]:.3f}" for place in (0, len(values) // 2, -1))])
    if not tiny:
        described = f"TSTR over the rounds: {'; '.join(series)}"
        save("fedsyn-graph", by_round(series, "TSTR, 3-NN (%)", percent=True), described)
    return table(("merge", "first", "half-way", "last"), rows)
