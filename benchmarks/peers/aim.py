"""AIM on the inference of mbi, for a table of codes in one place; writes rows of codes and prints its CPU seconds.

python -m benchmarks.peers.aim WORK ROWS

Source: McKenna, Mullins, Sheldon, Miklau: AIM, An Adaptive and Iterative Mechanism for Differentially Private Synthetic
Data, VLDB 2022, algorithms 2 to 4, with the settings of its experiments; the workload is all pairs of columns.
"""
# mypy: disable-error-code="import-not-found,misc"

import json
import sys
from collections.abc import Mapping
from importlib.metadata import version
from itertools import combinations
from math import log, pi, prod, sqrt
from time import process_time

import numpy as np
from mbi import CliqueVector, Domain, Factor, MarkovRandomField
from mbi.clique_utils import downward_closure

from benchmarks.peers.markov import Cells, Columns, Counts, Field, fitted, megabytes_of

MEASURED = 0.9
"""Share of the budget that goes into noisy counts; the rest goes into choosing them."""

ROUNDS_PER_COLUMN = 16
STEPS, LAST_STEPS = 200, 3_000
"""Of the inference: in each round, which starts from the field of the last, and at the end."""

MOST_CELLS = 10_201
"""Of a pair of columns in the workload; the authors' 10,000 would leave out pairs of columns from 0 to 100."""


def zero_concentrated(epsilon: float, delta: float) -> float:
    """The largest rho whose rho-zCDP is (epsilon, delta)-DP.

    Source: Canonne, Kamath, Steinke: The Discrete Gaussian for Differential Privacy, 2020, corollary 13.
    """
    orders = 1 + np.geomspace(1e-3, 1e4, 4_000)

    def failing(rho: float) -> float:
        bounds = (orders - 1) * (orders * rho - epsilon) - np.log(orders - 1) + orders * np.log1p(-1 / orders)
        return float(bounds.min())

    low, high = 0.0, epsilon + log(1 / delta)
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if failing(middle) <= log(delta) else (low, middle)
    return low


class Aim:
    """The state of one run.

    codes: {column: the code of each row}.  megabytes: the largest model; it bounds the time.
    """

    def __init__(
        self, codes: Mapping[str, Cells], domain: Domain, rho: float, megabytes: float, random: np.random.Generator
    ) -> None:
        self.domain, self.rho, self.megabytes, self.random = domain, rho, megabytes, random
        pairs = [pair for pair in combinations(domain.attributes, 2) if domain.size(pair) <= MOST_CELLS]
        groups = [tuple(name for name in domain.attributes if name in group) for group in downward_closure(pairs)]
        self.weights = {group: sum(len({*group} & {*pair}) for pair in pairs) for group in groups}
        self.answers = {group: counted(codes, domain, group) for group in groups}
        self.measured: list[Counts] = []
        self.spent = 0.0
        self.share(rho / (ROUNDS_PER_COLUMN * len(domain.attributes)))

    def share(self, rho: float) -> None:
        """Set the noise of a round that costs so much."""
        self.sigma, self.epsilon = sqrt(1 / (2 * MEASURED * rho)), sqrt(8 * (1 - MEASURED) * rho)

    def measure(self, group: Columns) -> None:
        counts = self.answers[group]
        self.measured.append(Counts(group, counts + self.random.normal(0, self.sigma, counts.shape), self.sigma))
        self.spent += 1 / (2 * self.sigma**2)

    def noise_of(self, group: Columns) -> float:
        """The expected L1 norm of the noise."""
        return sqrt(2 / pi) * self.sigma * self.domain.size(group)

    def chosen(self, field: Field) -> Columns:
        """Columns whose counts the field has most wrong, by the exponential mechanism."""
        self.spent += self.epsilon**2 / 8
        most = self.megabytes * (self.spent + 1 / (2 * self.sigma**2)) / self.rho
        held = [*field.potentials]
        groups = [
            group
            for group in self.weights
            if any({*group} <= {*each} for each in held) or megabytes_of(field.tree.sizes, [*held, group]) <= most
        ]
        errors = [float(np.abs(self.answers[group] - field.counts(group)).sum()) for group in groups]
        weights = np.array([self.weights[group] for group in groups])
        scores = weights * (errors - np.array([self.noise_of(group) for group in groups]))
        scores *= self.epsilon / (2 * weights.max())
        odds = np.exp(scores - scores.max())
        return groups[int(self.random.choice(len(groups), p=odds / odds.sum()))]

    def run(self) -> Field:
        for group in [group for group in self.weights if len(group) == 1]:
            self.measure(group)
        field = fitted(self.domain, self.measured, {}, LAST_STEPS)
        last = False
        while not last:
            left = self.rho - self.spent
            if left <= 2 * (1 / (2 * self.sigma**2) + self.epsilon**2 / 8):
                self.share(left)
                last = True
            group = self.chosen(field)
            before = field.counts(group)
            self.measure(group)
            field = fitted(self.domain, self.measured, field.potentials, LAST_STEPS if last else STEPS)
            print(f"{process_time():.0f} s, {self.spent / self.rho:.3f}: {group}", file=sys.stderr, flush=True)
            if np.abs(field.counts(group) - before).sum() <= self.noise_of(group):
                self.sigma, self.epsilon = self.sigma / 2, self.epsilon * 2
        return field


def counted(codes: Mapping[str, Cells], domain: Domain, group: Columns) -> Cells:
    sizes = [domain[name] for name in group]
    places = np.ravel_multi_index([codes[name] for name in group], sizes)
    return np.bincount(places, minlength=prod(sizes)).reshape(sizes).astype(np.float64)


def drawn(field: Field, domain: Domain, rows: int) -> dict[str, Cells]:
    """By mbi.  Raises ArithmeticError where its inference finds other counts in the potentials than the fit did."""
    factors = {group: Factor(domain.project(group), cells) for group, cells in field.potentials.items()}
    potentials = CliqueVector(domain, list(factors), factors)
    model = MarkovRandomField(potentials=potentials, marginals=potentials, total=field.total)
    codes: dict[str, Cells] = model.synthetic_data(rows).data
    for name in domain.attributes:
        distance = np.abs(counted(codes, domain, (name,)) / rows - field.counts((name,)) / field.total).sum() / 2
        if distance > sqrt(domain[name] / rows):  # more than twice that of rows which are drawn one by one
            raise ArithmeticError(f"the rows are not those of the field: {name} differs by {distance:.3f}")
    return codes


def main(work: str, rows: str) -> None:
    with np.load(work) as file:
        settings: Mapping[str, float] = json.loads(str(file["settings"]))
        sizes = json.loads(str(file["sizes"]))
        codes = {name: file[f"codes/{name}"] for name in sizes}
    np.random.seed(int(settings["seed"]))
    began = process_time()
    domain = Domain(sizes.keys(), sizes.values())
    rho = zero_concentrated(settings["epsilon"], settings["delta"])
    aim = Aim(codes, domain, rho, settings["megabytes"], np.random.default_rng(int(settings["seed"])))
    np.savez(rows, **drawn(aim.run(), domain, int(settings["rows"])))
    found = {"seconds": process_time() - began, "measured": len(aim.measured), "version": version("mbi")}
    print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
