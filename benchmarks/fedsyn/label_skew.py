"""FedSyn's defaults for five clients with two classes each, and what replay does for other networks and data."""

from benchmarks.fedsyn.findings import Finding, run_cached
from benchmarks.fedsyn.setting import Tables
from benchmarks.helpers.harness import spread, table
from fedgen.fedsyn.replay import DEFAULT_WEIGHT

BASE: Tables = {
    "data": {"dataset": "usps", "clients": 5, "partition": {"name": "classes", "per_client": 2}},
    "training": {"method": "fedsyn"},
    "federation": {"cohort": 1.0, "evaluate_every": 1000},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}
MNIST: Tables = {"data": {"dataset": {"name": "benchmarks.fedsyn.setting:Mnist3000", "samples": 5000}}}
ADULT = {"name": "table", "path": "adult/adult.csv.gz", "label": "income", "missing": "category"}
TINY: Tables = {"data": {"dataset": "digits"}, "federation": {"rounds": 1}}


def custom(generator: str, discriminator: str) -> Tables:
    module = "benchmarks.fedsyn.custom_gans"
    model = {"generator": f"{module}:{generator}", "discriminator": f"{module}:{discriminator}", "latent": 32}
    return {"model": model, "federation": {"rounds": 50}}


CASES: dict[str, Tables] = {
    "`classwise_mlp`": {},
    "`classwise_mlp` under the median": {"aggregation": {"rule": "median", "f": 1}},
    "`classwise_mlp` on Adult, one class per client": {
        "data": {"dataset": ADULT, "clients": 4, "partition": {"name": "classes", "per_client": 1}}
    },
    "custom, fully connected": custom("DenseGenerator", "DenseDiscriminator"),
    "custom, with BatchNorm": custom("BatchNormGenerator", "ProjectionDiscriminator"),
    "`gaussian_residual`": {
        "model": {"networks": {"name": "gaussian_residual", "channels": 16}, "latent": 32},
        "training": {"schedule": "cosine", "steps": 5},
        "federation": {"rounds": 40},
    },
    "`dcgan28`": {"model": {"networks": "dcgan28"}, "federation": {"rounds": 30}},
}


def defaults(seeds: list[int], tiny: bool) -> str:
    """FedSyn by its name, for five clients with two classes each. A 3-NN's accuracy in % on the test images."""
    return _compare_with_baselines({"USPS": {}, "MNIST, 5,000 images": MNIST}, seeds, tiny)


def longer(seeds: list[int], tiny: bool) -> str:
    """The same with 400 rounds instead of 100."""
    rounds: Tables = {"federation": {"rounds": 400}}
    return _compare_with_baselines({"USPS": rounds, "MNIST, 5,000 images": {**MNIST, **rounds}}, seeds, tiny)


def _compare_with_baselines(cases: dict[str, Tables], seeds: list[int], tiny: bool) -> str:
    rows = []
    for name, case in cases.items():
        found = [run_cached(seed, case, TINY if tiny else {}, base=BASE) for seed in seeds]
        accuracies = [_percent(found, f"{of}_knn_accuracy") for of in ("tstr", "baseline_gaussian", "baseline_real")]
        rows.append([name, *accuracies, spread([each.seconds for each in found], 0)])
    return table(("data", "FedSyn", "Gaussian baseline", "real images", "CPU s"), rows)


def replay(seeds: list[int], tiny: bool) -> str:
    """Networks without and with replay, on USPS unless stated. A 3-NN's accuracy in % on validation data."""
    rows = []
    for name, case in list(CASES.items())[: 1 if tiny else None]:
        cells = []
        for weight in (0.0, DEFAULT_WEIGHT):
            method = {"name": "fedsyn", "replay": weight, "classifiers": ["knn"], "judged": 5000}
            changes = case, {"training": {"method": method}}, TINY if tiny else {}
            found = [run_cached(seed, *changes, base=BASE) for seed in seeds]
            cells.append(_percent(found, "validation_tstr_knn_accuracy"))
        rows.append([name, *cells])
    return table(("networks", "without replay", f"replay = {DEFAULT_WEIGHT:g}"), rows)


def _percent(found: list[Finding], metric: str) -> str:
    return spread([100 * each.metrics[metric] for each in found])
