"""Repeats the stages without each method in turn, and with the strongest alternatives to them."""

import tomllib
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from stages import ADAPTATION, CLASSIFIER, GENERATOR, Changes, Stages

from fedgen import Result

SEEDS = (0, 1, 2)
FACTORS = (0.5, 1, 2)
"""The multiples of a file's learning rate that are tried, on the validation data of the first seed."""


@dataclass(frozen=True)
class Variant:
    """The changes to each stage. Without a generator, there is no stage 1."""

    generator: Changes | None = field(default_factory=dict)
    classifier: Changes = field(default_factory=dict)
    adaptation: Changes = field(default_factory=dict)
    last_file: Path = ADAPTATION


UNCORRECTED, MEAN = {"aggregation.wrappers": []}, {"aggregation.rule": "mean"}
SHORT = {"experiment.name": "gradients", "data.synthetic": {}, **UNCORRECTED}
SHORT |= {"federation.rounds": 16, "federation.evaluate_every": 1}
DIFFUSION = {"training.method": {"name": "exact_diffusion", "half_life": 0}}
LAST_LAYER = {**SHORT, "model.trained": "head"}
VARIANTS = {
    "all five": Variant(),
    "without GGEUR: a GAN from noise": Variant({"model.networks": "mlp", "training.method.replay": 0.0}),
    "without FedSyn: GGEUR's Gaussians": Variant({"federation.rounds": 0}),
    "without both: no synthetic samples": Variant(None),
    "exact diffusion instead of both": Variant(None, DIFFUSION),
    "without variance correction": Variant(UNCORRECTED, UNCORRECTED),
    "the same initial weights instead, in stage 2": Variant(classifier={**UNCORRECTED, "gossip.seed_agreement": True}),
    "without Flag: the mean": Variant(MEAN, MEAN),
    "the trimmed mean instead, in stage 2": Variant(classifier={"aggregation.rule": "trimmed_mean"}),
    "without SPSA: gradients": Variant(adaptation=SHORT, last_file=CLASSIFIER),
    "without SPSA: gradients of the last layer": Variant(adaptation=LAST_LAYER, last_file=CLASSIFIER),
    "all five, with no attackers in stage 3": Variant(adaptation={"byzantine": {}}),
}


def tune(stage: Callable[[Changes], Result], file: Path, changes: Changes, metric: str = "accuracy") -> Changes:
    """Return the changes with the best learning rate."""
    if changes.get("federation.rounds") == 0:
        return changes
    lr = tomllib.loads(file.read_text())["training"]["optimizer"]["lr"]
    candidates = [{**changes, "training.optimizer.lr": factor * lr} for factor in FACTORS]
    return max(candidates, key=lambda each: stage(each | seeded(SEEDS[0])).metrics.get(f"validation_{metric}") or 0)


def seeded(seed: int) -> Changes:
    return {"experiment.seed": seed, "tracking.report": False}


def train_classifiers(stages: Stages, variant: Variant) -> list[Result]:
    """Run stages 1 and 2, and return the classifier of each seed."""
    generators: list[Result | None] = [None] * len(SEEDS)
    if variant.generator is not None:
        best = tune(stages.generator, GENERATOR, variant.generator, "tstr_knn_accuracy")
        generators = [stages.generator(best | seeded(seed)) for seed in SEEDS]

    best = tune(partial(stages.classifier, generators[0]), CLASSIFIER, variant.classifier)
    return [stages.classifier(each, best | seeded(seed)) for each, seed in zip(generators, SEEDS, strict=True)]


def run_variant(stages: Stages, variant: Variant) -> list[tuple[Result, Result]]:
    """Return the classifier and the adapted model of each seed. Every stage is tuned in the same way."""
    classifiers = train_classifiers(stages, variant)
    adapt = partial(stages.adaptation, file=variant.last_file)
    best = tune(partial(adapt, classifiers[0]), variant.last_file, variant.adaptation)
    return [(each, adapt(each, best | seeded(seed))) for each, seed in zip(classifiers, SEEDS, strict=True)]
