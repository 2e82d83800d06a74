"""Stage 3 of examples/five_methods on MNIST and USPS: shared directions under a rule, beside the alternatives."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.helpers.harness import ROOT, spread, table
from benchmarks.helpers.kept_runs import kept_run
from fedgen import Result, load_experiment, registry
from fedgen.spsa.method import Spsa
from fedgen.spsa.perturbed_losses import GroupedProbe, Probe

EXAMPLE = ROOT / "examples" / "five_methods"
SCRATCH = TemporaryDirectory()

Changes = dict[str, Any]

ATTACKS: dict[str, Changes] = {
    "sign flip, scale 4": {},
    "scale 1": {"byzantine.attack": "sign_flip"},
    "ALIE, z = 1.5": {"byzantine.attack": {"name": "alie", "z": 1.5}},
}


@dataclass(frozen=True, kw_only=True)
class OwnDirections(Spsa):
    """SPSA without shared directions, on the faster probe. It differs from the method `spsa` only by rounding."""

    @cached_property
    def probe(self) -> Probe:
        return GroupedProbe(self.learner.model)


OWN = {"name": f"{__name__}:OwnDirections", "slope": 2.0}
LAST_LAYER: Changes = {
    "data.dataset.images": 1600,
    "data.synthetic": {},
    "model.trained": "head",
    "aggregation.wrappers": [],
    "federation.rounds": 16,
}
LAST_LAYER_RATES = (0.15, 0.3, 0.6, 1.2)

SERVER: Changes = {"federation.mode": "star", "federation.cohort": 1.0, "federation.rounds": 60, "gossip": {}}
DEFENCES: dict[str, tuple[Changes, Changes, float]] = {
    "shared, weighted Flag": ({"shared": True}, {"rule": {"name": "flag", "form": "weighted"}, "f": 3}, 0.035),
    "shared, trimmed mean": ({"shared": True}, {"rule": "trimmed_mean", "f": 3}, 0.02),
    "`audit_every = 4`, `clip = 2`": ({**OWN, "audit_every": 4, "clip": 2.0}, {}, 0.02),
    "`group = 8`": ({**OWN, "group": 8}, {}, 0.04),
}
"""Name -> method, aggregation and learning rate; chosen under the first attack, on USPS images that no run uses."""


def stage(file: str, seed: int, changes: Changes, tiny: bool) -> Result:
    """Run a file of the example with changed settings."""
    common = {"experiment.seed": seed, "runtime.backend": "serial", "tracking.report": False}
    registry.search_in([str(EXAMPLE)])
    experiment = load_experiment(EXAMPLE / file, common | changes | ({"federation.rounds": 1} if tiny else {}))
    return kept_run(experiment, Path(SCRATCH.name) if tiny else ROOT / "runs" / "spsa-adaptation")


def classifier(seed: int, tiny: bool) -> Result:
    """Return the result of stages 1 and 2. The tiny preset trains no generator."""
    if tiny:
        return stage("2-classifier.toml", seed, {"data.synthetic": {}}, tiny)
    domain = {"data.dataset.domain": "mnist"}
    generator = stage("1-generator.toml", seed, domain | {"model.networks.blur": 0.0}, tiny)
    return stage("2-classifier.toml", seed, domain | {"data.synthetic.generator": str(generator.folder)}, tiny)


def adapted(seed: int, changes: Changes, tiny: bool, file: str = "3-adaptation.toml") -> Result:
    """Return the result of stage 3, or of another file on its data."""
    start = {"data.dataset.domain": "slanted" if tiny else "usps", "model.weights": str(classifier(seed, tiny).folder)}
    return stage(file, seed, {**start, "federation.evaluate_every": 1000, **changes}, tiny)


def accuracy(results: list[Result]) -> str:
    return spread([100 * (result.metrics["accuracy"] or 0) for result in results])


def adaptation(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) on USPS after stage 3 without a server. The last layer's learning rate is tuned on seed 0."""

    def last_layer(lr: float) -> Changes:
        return {**LAST_LAYER, "training.optimizer.lr": lr}

    def validated(lr: float) -> float:
        return adapted(0, last_layer(lr), tiny, "2-classifier.toml").metrics["validation_accuracy"] or 0

    best = max(LAST_LAYER_RATES[: 1 if tiny else None], key=validated)
    variants = {
        "48 shared directions, weighted Flag": ("3-adaptation.toml", {}),
        f"gradients of the last layer, lr {best}": ("2-classifier.toml", last_layer(best)),
    }
    rows = []
    for name, (file, changes) in variants.items():
        runs = [adapted(seed, changes, tiny, file) for seed in seeds]
        before = spread([100 * ((result.initial_metrics or {})["accuracy"] or 0) for result in runs])
        sent = mean(sum(record.bytes.up for record in result.records) for result in runs) / 16
        rows.append([name, before, accuracy(runs), f"{sent / 1000:.0f}"])
    return table(("stage 3", "before", "after", "kB sent per peer"), rows)


def defended(name: str) -> Changes:
    method, aggregation, lr = DEFENCES[name]
    method = {"name": "spsa", "samples": 16, **method}
    return {**SERVER, "training.method": method, "aggregation": aggregation, "training.optimizer.lr": lr}


def defences(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) on USPS with a server, after 60 rounds of 16 directions per client."""
    attacks, rows = dict(list(ATTACKS.items())[: 1 if tiny else None]), []
    for name in DEFENCES:
        runs = [[adapted(seed, defended(name) | attack, tiny) for seed in seeds] for attack in attacks.values()]
        rows.append([name, *map(accuracy, runs), runs[0][0].records[0].bytes.down // 16])
    return table(("defence", *attacks, "bytes received per round"), rows)
