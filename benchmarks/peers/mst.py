"""MST on the inference of mbi, for a table of codes in one place; writes rows of codes and prints its CPU seconds.

python -m benchmarks.peers.mst WORK ROWS

Source: McKenna, Miklau, Sheldon: Winning the NIST Contest, A scalable and general approach to differentially private
synthetic data, Journal of Privacy and Confidentiality 2021, with thirds of the budget for single columns, the choice of
a tree of pairs, and its pairs.
"""
# mypy: disable-error-code="import-not-found,misc"

import json
import sys
from collections.abc import Mapping
from importlib.metadata import version
from itertools import combinations
from math import sqrt
from time import process_time

import networkx as nx
import numpy as np
from mbi import Domain

from benchmarks.peers.aim import counted, drawn, zero_concentrated
from benchmarks.peers.markov import Cells, Columns, Counts, Field, fitted

STEPS = 3_000


def noisy(
    codes: Mapping[str, Cells], domain: Domain, group: Columns, rho: float, random: np.random.Generator
) -> Counts:
    """Counts of these columns, at that cost."""
    counts = counted(codes, domain, group)
    sigma = sqrt(1 / (2 * rho))
    return Counts(group, counts + random.normal(0, sigma, counts.shape), sigma)


def tree(
    codes: Mapping[str, Cells], domain: Domain, alone: Field, rho: float, random: np.random.Generator
) -> list[Columns]:
    """Pairs that join all columns, each chosen by the exponential mechanism for how wrong independence has it."""
    pairs = [*combinations(domain.attributes, 2)]
    errors = {pair: float(np.abs(counted(codes, domain, pair) - alone.counts(pair)).sum()) for pair in pairs}
    epsilon = sqrt(8 * rho / (len(domain.attributes) - 1))
    found = nx.Graph()
    found.add_nodes_from(domain.attributes)
    chosen: list[Columns] = []
    while len(chosen) < len(domain.attributes) - 1:
        parts = {name: place for place, part in enumerate(nx.connected_components(found)) for name in part}
        free = [pair for pair in pairs if parts[pair[0]] != parts[pair[1]]]
        scores = np.array([errors[pair] for pair in free]) * epsilon / 2
        odds = np.exp(scores - scores.max())
        chosen.append(free[int(random.choice(len(free), p=odds / odds.sum()))])
        found.add_edge(*chosen[-1])
    return chosen


def main(work: str, rows: str) -> None:
    with np.load(work) as file:
        settings: Mapping[str, float] = json.loads(str(file["settings"]))
        sizes = json.loads(str(file["sizes"]))
        codes = {name: file[f"codes/{name}"] for name in sizes}
    random = np.random.default_rng(int(settings["seed"]))
    np.random.seed(int(settings["seed"]))
    began = process_time()
    domain = Domain(sizes.keys(), sizes.values())
    rho = zero_concentrated(settings["epsilon"], settings["delta"]) / 3
    columns = [(name,) for name in domain.attributes]
    measured = [noisy(codes, domain, column, rho / len(columns), random) for column in columns]
    alone = fitted(domain, measured, {}, STEPS)
    pairs = tree(codes, domain, alone, rho, random)
    measured += [noisy(codes, domain, pair, rho / len(pairs), random) for pair in pairs]
    field = fitted(domain, measured, alone.potentials, STEPS)
    np.savez(rows, **drawn(field, domain, int(settings["rows"])))
    print(json.dumps({"seconds": process_time() - began, "version": version("mbi")}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
