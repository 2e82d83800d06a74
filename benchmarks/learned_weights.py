"""The rules `learned_weights` and `auto` under the gradient attack and the untargeted attacks of the quick suite.

python -m benchmarks.learned_weights [--tiny] [SEED ...] [transformer] [cnn] [constants] [sampled]

FEDGEN_DATA_DIR must hold usps/. Finished runs stay in runs/learned-weights and are reused.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

import torch
from torch import Tensor, nn

from benchmarks.helpers.defence_table import NO_ATTACK, TUNING_SEEDS, Setting, Tables
from benchmarks.helpers.harness import ROOT, Part, run_benchmark, table
from fedgen import Experiment
from fedgen.server.study.stress_test.suite import SUITE

SCRATCH = TemporaryDirectory()
CLIENTS, ATTACKERS, ROUNDS = 15, 3, 30
RATES = (0.003, 0.01, 0.03, 0.1)
WIDTH, STRIPS, CLASSES = 32, 4, 10

RULES: dict[str, Tables] = {
    "mean": {},
    "`auto`": {"aggregation": {"rule": "auto"}},
    "`learned_weights`": {"aggregation": {"rule": "learned_weights"}},
}
ATTACKS = {
    f"`{name}`": {"name": SUITE[name].attack, **SUITE[name].parameters}
    for name in ("gradient_ascent", "alie", "ipm", "veiled", "poisoned_fl", "uniform")
}
"""The attack `statistics` of the quick suite does not apply, as these models have no running statistics."""

VARIANTS = ({}, {"cap": 2.5}, {"retention": 0.5}, {"retention": 0.95}, {"steps": 1})


class StripTransformer(nn.Module):
    """One transformer block, whose tokens are horizontal strips of an image."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Linear(16 * 16 // STRIPS, WIDTH)
        self.positions = nn.Parameter(0.1 * torch.randn(STRIPS, WIDTH))
        self.block = nn.TransformerEncoderLayer(WIDTH, 1, 2 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Flatten(), nn.Linear(STRIPS * WIDTH, CLASSES))

    def forward(self, x: Tensor) -> Tensor:
        tokens = self.embedding(x.reshape(len(x), STRIPS, -1)) + self.positions
        scores: Tensor = self.head(self.block(tokens))
        return scores


MODELS: dict[str, dict[str, object]] = {
    "transformer": {"name": "benchmarks.learned_weights:StripTransformer"},
    "cnn": {"name": "cnn", "channels": [8, 16], "hidden": 32},
}


def experiment(model: str, tiny: bool, seed: int) -> Experiment:
    rounds = 1 if tiny else ROUNDS
    return Experiment(
        experiment={"seed": seed},
        data={
            "dataset": "digits" if tiny else "usps",
            "clients": CLIENTS,
            "partition": {"name": "dirichlet", "alpha": 0.3},
            "validation": 0.1,
            "standardise": True,
        },
        model={"name": "logistic"} if tiny else MODELS[model],
        training={"steps": 2, "batch_size": 8},
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        runtime={"backend": "serial", "checkpoint_every": rounds},
        tracking={"report": False},
    )


def setting(model: str, tiny: bool) -> Setting:
    home = Path(SCRATCH.name) if tiny else ROOT / "runs" / "learned-weights"
    return Setting(partial(experiment, model, tiny), RATES[:1] if tiny else RATES, ATTACKERS, home)


def transformer(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) of a one-block transformer on USPS; three of 15 clients attack."""
    return setting("transformer", tiny).compare(RULES, ATTACKS, seeds)


def cnn(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) of a small CNN on USPS; three of 15 clients attack."""
    return setting("cnn", tiny).compare(RULES, ATTACKS, seeds)


def sampled(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) of the transformer if 15 of 30 clients take part in a round, and six of all attack."""

    def with_sampling(seed: int) -> Experiment:
        return experiment("transformer", tiny, seed).replace(
            data={"clients": 2 * CLIENTS}, federation={"cohort": CLIENTS}
        )

    larger = replace(setting("transformer", tiny), experiment=with_sampling, attackers=2 * ATTACKERS)
    return larger.compare(RULES, {name: ATTACKS[name] for name in ("`gradient_ascent`", "`alie`")}, seeds)


def constants(seeds: list[int], tiny: bool) -> str:
    """Mean validation accuracy (%) of `learned_weights` with other parameters, on seeds that no other part reports."""
    own_seeds = [TUNING_SEEDS[0] + seed for seed in seeds]
    attacks = {NO_ATTACK: None, "`gradient_ascent`": "gradient_ascent"}
    rows = []
    for model in MODELS:
        task = setting(model, tiny)
        rate = task.best_rates(RULES["`learned_weights`"])[0]
        for variant in VARIANTS:
            row = {"aggregation": {"rule": {"name": "learned_weights", **variant}}}
            cells = [
                mean(task.accuracy(row, attack, rate, seed, "validation_accuracy") for seed in own_seeds)
                for attack in attacks.values()
            ]
            rows.append((model, variant or "defaults", *(f"{cell:.1f}" for cell in cells)))
    return table(("model", "parameters", *attacks), rows)


PARTS: dict[str, Part] = {"transformer": transformer, "cnn": cnn, "sampled": sampled, "constants": constants}

if __name__ == "__main__":
    run_benchmark("learned_weights", ("torch", "numpy"), PARTS, ("transformer", "cnn", "sampled"), seeds=3)
