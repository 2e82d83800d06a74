"""Tables of defences under attacks, with a learning rate for each row, and two baselines."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import isclose
from pathlib import Path
from statistics import mean
from typing import Any

from torch import Tensor

from benchmarks.helpers.harness import spread, table
from benchmarks.helpers.kept_runs import kept_run
from fedgen import Experiment
from fedgen.contracts import Aggregation, Context, Rows, Rule

Tables = Mapping[str, Mapping[str, Any]]

TUNING_SEEDS = (100, 101, 102)
NO_ATTACK = "no attack"
SERVER_STEPS = 20
"""The steps per round of the server alone: ten times those of a client, so that it fits its samples."""
SERVER_RATES = (0.0003, 0.001)
"""The lower rates that the server alone tries too, as it takes more steps."""
SERVER_ALONE = "the server alone on its samples"


@dataclass(frozen=True, kw_only=True)
class ServerAlone(Rule):
    """Ignores the clients, and takes the server's own update on the samples that `learned_weights` would have."""

    root_samples: int = 30

    def minimum(self, f: int) -> int:
        return 1

    def aggregate(self, updates: Rows, weights: Tensor, context: Context) -> Aggregation:
        assert context.root is not None
        return Aggregation(context.root)


def baselines(attackers: int) -> dict[str, Tables]:
    """Return the rows that attacks do not affect. Admission rejects NaN, which leaves the honest clients."""
    return {
        "mean of the honest clients alone": {"byzantine": {"clients": attackers, "attack": "garbage"}},
        SERVER_ALONE: {
            "aggregation": {"rule": f"{__name__}:ServerAlone"},
            "training": {"steps": SERVER_STEPS},
            "federation": {"cohort": 1},
        },
    }


@dataclass(frozen=True)
class Setting:
    """A task that clients train with Adam. `experiment` maps a seed to it, and finished runs are reused from `home`."""

    experiment: Callable[[int], Experiment]
    rates: Sequence[float]
    attackers: int
    home: Path

    def accuracy(self, row: Tables, attack: object, rate: float, seed: int, metric: str = "accuracy") -> float:
        """Return the final accuracy in %. `attack` is a value of `byzantine.attack`, or None."""
        experiment = self.experiment(seed).replace(**row).replace(training={"optimizer": {"name": "adam", "lr": rate}})
        if attack is not None:
            experiment = experiment.replace(byzantine={"clients": self.attackers, "attack": attack})
        accuracy = kept_run(experiment, self.home).metrics[metric]
        assert accuracy is not None
        return 100 * accuracy

    def best_rates(self, row: Tables) -> list[float]:
        """Return a row's best rate, or both of a tie, on validation data without an attack and with unreported seeds.

        All rates run with the first seed, and the best two with the others too.
        """

        def score(rate: float, seeds: Sequence[int]) -> float:
            return mean(self.accuracy(row, None, rate, seed, "validation_accuracy") for seed in seeds)

        best_two = sorted(self.rates, key=lambda rate: score(rate, TUNING_SEEDS[:1]), reverse=True)[:2]
        if len(best_two) == 1:
            return best_two
        scores = {rate: score(rate, TUNING_SEEDS) for rate in sorted(best_two)}
        return [rate for rate in scores if isclose(scores[rate], max(scores.values()), abs_tol=1e-3)]

    def compare(self, rules: Mapping[str, Tables], attacks: Mapping[str, object], seeds: Sequence[int]) -> str:
        """Return the test accuracies of the rules without an attack and under each, followed by the baselines."""
        rows = []
        for name, row in {**rules, **baselines(self.attackers)}.items():
            met = [None, *attacks.values()] if name in rules else [None]
            tuning = replace(self, rates=[*SERVER_RATES, *self.rates]) if name == SERVER_ALONE else self
            for rate in tuning.best_rates(row):
                cells = [spread([self.accuracy(row, attack, rate, seed) for seed in seeds]) for attack in met]
                rows.append((name, rate, *cells, *[""] * (1 + len(attacks) - len(cells))))
        return table(("rule", "rate", NO_ATTACK, *attacks), rows)
