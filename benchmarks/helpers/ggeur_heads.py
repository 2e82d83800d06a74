"""The choice of a head on embeddings by validation, and its accuracy on the test set.

A row of the tables is a way to a head, with several settings to choose from. Choices use validation samples only:

1. Validation runs use seeds 21 and up (Case.validation_seeds), which are not reported. They hold out a share of the
   training samples before the partition, and ignore the test set.
2. In each row the settings with the highest mean validation accuracy are chosen. A row that trains from a closed form
   starts from that form's best settings.
3. Among the rows the one with the highest mean is chosen, or the best closed form (which needs no rounds) if it is
   within one standard error of that mean.

Then the test set is evaluated with seeds 0, 1, 2 and the settings of step 2, in the final round. Seeds determine
partition, split and draws; each seed splits the 2,533 Office images again into training and test samples.

Settings are chosen with minimum_count = 1. As in docs/benchmarks/embeddings.md, a test cell has the accuracy with the
default minimum_count first, and that with 1 in brackets.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean, stdev

import torch

from benchmarks.helpers import published_ggeur as published
from benchmarks.helpers.ggeur_cases import CLOSED, Case, Row
from benchmarks.helpers.harness import spread, table
from fedgen.federation import Federation
from fedgen.geometry.shapes import geometry_of
from fedgen.geometry.statistics import Statistics, pooled, statistics_of

CHOSEN = ("penalty", "shrinkage", "target", "optimizer", "lr", "weights")
PENALTIES = (0.003, 0.01, 0.03, 0.1)
SHRINKAGES = (0.03, 0.1, 0.3, 1.0)
FEDAVG_SETTINGS: list[Row | None] = [
    {"optimizer": optimizer, "lr": lr, "epochs": 3, "weights": weights}
    for optimizer, lr in (("adam", 0.01), ("sgd", 0.3), ("sgd", 1.0))
    for weights in ("samples", "equal")
]
SLOW = 0.0001
"""A tenth of the learning rate, which changes the initial head less."""
DEFAULT_COUNT = 8
"""GGEUR's default minimum_count, which a `Case` lowers to 1 unless a row names it."""


@dataclass(frozen=True)
class Found:
    """The best settings of a row, and its validation accuracies, one per seed."""

    settings: Row | None
    accuracies: tuple[float, ...]

    @property
    def mean(self) -> float:
        return mean(self.accuracies)

    @property
    def error(self) -> float:
        """Standard error of the mean."""
        return stdev(self.accuracies) / len(self.accuracies) ** 0.5 if len(self.accuracies) > 1 else 0.0

    @property
    def closed(self) -> bool:
        return self.settings is not None and self.settings.get("rounds") == 0


def best_of(case: Case, candidates: Sequence[Row | None], seeds: Sequence[int]) -> Found:
    found = []
    for settings in candidates:
        each = Found(settings, tuple(case.accuracies(seed, settings, validation=True)[-1] for seed in seeds))
        print(f"{case.name} {settings}: {each.mean:.2f} +- {each.error:.2f}", file=sys.stderr, flush=True)
        found.append(each)
    return max(found, key=lambda each: each.mean)


def search(case: Case, tiny: bool) -> dict[str, Found]:
    """The best settings of every row, by validation."""
    seeds = case.validation_seeds[: 1 if tiny else None]
    penalties, shrinkages, targets = ((each[:1] if tiny else each) for each in (PENALTIES, SHRINKAGES, case.targets))
    published_way: Row = {"target": case.published_target, "start": "none"}
    if case.office:
        published_way["prototypes"] = case.published_target
    candidates: dict[str, list[Row | None]] = {
        "FedAvg, not tuned": [None],
        "FedAvg, tuned": FEDAVG_SETTINGS[: 1 if tiny else None],
        "paper's mode": [{**published_way, "mode": "paper"}],
        "code mode": [{**published_way, "mode": "code"}],
        "centred": [{"start": "none", "target": target} for target in targets],
        "nearest mean": [{"start": "nearest_mean", **CLOSED}],
        "LDA": [{"start": "lda", "shrinkage": each, **CLOSED} for each in shrinkages],
        "ridge, every sample alike": [{"balanced": False, "penalty": each, **CLOSED} for each in penalties],
        "ridge, every class alike": [{"penalty": each, **CLOSED} for each in penalties],
        "the defaults": [{}],  # as the first number of its test cell has the default minimum_count
        "centred, from ridge with penalty 0.03": [{"penalty": 0.03}],
    }
    found = {name: best_of(case, rows, seeds) for name, rows in candidates.items()}
    for name in ("LDA", "ridge, every class alike"):
        start = {key: value for key, value in (found[name].settings or {}).items() if key != "rounds"}
        grid: list[Row | None] = [{**start, "target": target} for target in targets]
        grid += [{**start, "target": targets[-1], "lr": SLOW}]
        found[f"centred, from {name.partition(',')[0]}"] = best_of(case, grid, seeds)
    return found


def pick(found: dict[str, Found]) -> str:
    """The name of the row that validation chooses."""
    best = max(found, key=lambda name: found[name].mean)
    near = [name for name, each in found.items() if each.closed and each.mean >= found[best].mean - found[best].error]
    return max(near, key=lambda name: found[name].mean) if near else best


def heads_table(case: Case, seeds: Sequence[int], tiny: bool) -> str:
    """All rows with their chosen settings and test accuracies; the chosen row is bold."""
    rows = [
        [name, "", "", f"{mean(as_published(case, seed, generated) for seed in seeds):.1f}"]
        for name, generated in {"reimplemented FedAvg": False, "reimplemented GGEUR": True}.items()
    ]
    found = search(case, tiny)
    picked = pick(found)
    for name, each in found.items():
        test = _tested(case, each.settings, seeds, DEFAULT_COUNT)
        if not _is_fedavg(each.settings):
            test += f" ({_tested(case, each.settings, seeds, 1)})"
        cells = [name, _chosen(each.settings), f"{each.mean:.1f} ± {each.error:.1f}", test]
        rows.append([f"**{cell}**" if name == picked and cell else cell for cell in cells])
    return table((case.name, "chosen", "validation, minimum_count 1", "test (with minimum_count 1)"), rows)


def baseline_table(cases: Sequence[Case], seeds: Sequence[int], tiny: bool) -> str:
    """Two rows of `heads_table` alone: FedAvg, tuned on four validation seeds, and the defaults."""
    rows = []
    for case in cases:
        fedavg = best_of(case, FEDAVG_SETTINGS[: 1 if tiny else None], case.validation_seeds[: 1 if tiny else 4])
        columns: list[Row | None] = [fedavg.settings, {"minimum_count": DEFAULT_COUNT}, {"minimum_count": 1}]
        cells = [spread([case.accuracies(seed, settings)[-1] for seed in seeds]) for settings in columns]
        rows.append([case.name, _chosen(fedavg.settings), *cells])
    return table(("case", "FedAvg's setting", "FedAvg, tuned", "the defaults", "with minimum_count 1"), rows)


def _chosen(settings: Row | None) -> str:
    shown = {name: value for name, value in (settings or {}).items() if name in CHOSEN}
    return ", ".join(f"{name} {value}" for name, value in shown.items())


def _is_fedavg(settings: Row | None) -> bool:
    return settings is None or "optimizer" in settings


def _tested(case: Case, settings: Row | None, seeds: Sequence[int], minimum: int) -> str:
    """Mean test accuracy in the final round; minimum_count applies only with GGEUR."""
    chosen = None if settings is None else {**settings, "minimum_count": minimum}
    test = mean(case.accuracies(seed, chosen)[-1] for seed in seeds)
    print(f"{case.name} {chosen}: test {test:.2f}", file=sys.stderr, flush=True)
    return f"{test:.1f}"


def as_published(case: Case, seed: int, generated: bool) -> float:
    """Per cent in the best round."""
    federation = Federation(case.experiment(seed, None))
    clients, statistics = held_by(federation)
    if generated:
        geometry = geometry_of(pooled(statistics))
        means = [torch.where((each.counts > 0)[:, None], each.means, torch.nan).float() for each in statistics]
        others = [torch.stack(means[:k] + means[k + 1 :]) if case.office else None for k in range(len(means))]
        pairs = enumerate(zip(clients, others, strict=True))
        clients = [published.augmented(own, other, geometry, case.published_target, k) for k, (own, other) in pairs]
    sets = [each for each in federation.evaluations if each.is_domain] or federation.evaluations[:1]
    tests = [(each.x.flatten(1), each.y) for each in sets]
    rounds, epochs, batch = (20, 1 if generated else 10, 16) if case.office else (15, 3, 64)  # as its scripts set
    return published.best_accuracy(clients, tests, rounds, epochs, batch, seed)


def held_by(federation: Federation) -> tuple[list[published.Client], list[Statistics]]:
    x, y = federation.dataset.x.flatten(1), federation.dataset.y
    clients = [(x[shard], y[shard]) for shard in federation.shards]
    return clients, [statistics_of(*client, len(federation.dataset.classes)) for client in clients]
