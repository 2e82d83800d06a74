"""What two Byzantine participants of ten cost the server's generator, by attack and rule."""

from dataclasses import dataclass
from math import nan
from typing import Any

from torch import Tensor

from benchmarks.fedsyn.findings import run_cached
from benchmarks.fedsyn.setting import Tables, spread, trained
from benchmarks.helpers.harness import table
from fedgen.attacks.base import BaseAttack, Distort, Scaled
from fedgen.contracts import AttackContext, Rows
from fedgen.parameters import Tensors

ATTACKS: dict[str, Any] = {
    "sign flip": "sign_flip",
    "times -10": {"name": "sign_flip", "scale": 10.0},
    "label flip": "label_flip",
}
RULES: dict[str, dict[str, Any]] = {
    "mean": {"rule": "mean"},
    "ARC, mean": {"rule": "mean", "wrappers": ["arc"], "f": 2},
    "NNM, geometric median": {"rule": "geometric_median", "wrappers": ["nnm"], "f": 2},
}
ROUNDS = 300
MLP: Tables = {
    "data": {"clients": 10, "partition": {"name": "dirichlet", "alpha": 0.3}},
    "model": {
        "networks": {"name": "mlp", "spectral": False},
        "augment": ["affine"],
        "diversity": 0.05,
        "vary": ["affine"],
    },
    "training": {"batch_size": 32, "optimizer": {"name": "adam", "lr": 2e-3, "beta1": 0.5, "beta2": 0.9}},
}
SERVERGEN = {"name": "servergen", "generator_steps": 1, "generator_batch": 16, "ema": 0.999, "keep": 0.5}


@dataclass(frozen=True, kw_only=True)
class Silent(BaseAttack):
    """Sends what admission refuses, so that the honest participants are alone."""

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        return updates.map(Distort.of(attack_context, Scaled(nan))), attack_context.weights, attack_context.memory


def byzantine(seeds: list[int], tiny: bool) -> str:
    """MLPs on 3,000 MNIST images: CNN TSTR by rule, where two of ten participants are Byzantine, or send nothing."""
    attacks = dict(list(ATTACKS.items())[: 1 if tiny else None])
    alone = _accuracy(seeds, tiny, RULES["mean"], "benchmarks.fedsyn.byzantine:Silent")
    rows = [
        [name, *(_accuracy(seeds, tiny, rule, attack) for attack in attacks.values())] for name, rule in RULES.items()
    ]
    return f"Eight honest participants alone, mean: {alone}.\n\n" + table(("rule", *attacks), rows)


def _accuracy(seeds: list[int], tiny: bool, rule: dict[str, Any], attack: str | dict[str, Any]) -> str:
    method = trained({**SERVERGEN, "classifiers": ["cnn"], "judged": 3000}, 2 if tiny else ROUNDS, steps=1)
    changes: Tables = {"aggregation": rule, "byzantine": {"attack": attack, "clients": 2}}
    found = []
    for seed in seeds:
        dataset = "digits" if tiny else {"name": "benchmarks.fedsyn.setting:Mnist3000", "seed": seed}
        found.append(run_cached(seed, MLP, {"data": {"dataset": dataset}}, method, changes))
    return spread([each.metrics["tstr_cnn_accuracy"] for each in found])
