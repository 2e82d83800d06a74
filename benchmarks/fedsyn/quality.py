"""TSTR of the examples on MNIST and on digits, beside one Gaussian per class and the real images."""

import tomllib
from itertools import product
from math import isnan, nan

from benchmarks.fedsyn.findings import Finding, run_cached
from benchmarks.fedsyn.setting import Tables
from benchmarks.helpers.harness import ROOT, spread, table

COLUMNS = (
    "TSTR",
    "before training",
    "Gaussian baseline",
    "real images",
    "precision",
    "recall",
    "CPU s",
    "MB per client",
)
TRAINERS: dict[str, Tables] = {
    "fedsyn": {},
    "fedsyn in gossip": {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring", "seed_agreement": False}},
    "servergen": {"training": {"method": {"name": "servergen", "generator_batch": 32}}},
}
BLURS = {"blurred": 1.0, "exact": 0.0}
TINY: Tables = {"federation": {"rounds": 1}}


def mnist(seeds: list[int], tiny: bool) -> str:
    """examples/fedsyn-mnist.toml, with other images for each seed. A CNN's accuracy in % on 10,000 test images."""

    def run(seed: int, blur: float) -> Finding:
        dataset = "digits" if tiny else {"name": "benchmarks.fedsyn.setting:Mnist3000", "seed": seed}
        return run_cached(seed, example("fedsyn-mnist", blur), {"data": {"dataset": dataset}}, TINY if tiny else {})

    rows = [[form, *cells([run(seed, blur) for seed in seeds], "cnn")] for form, blur in BLURS.items()]
    return table(("statistics", *COLUMNS), rows)


def digits(seeds: list[int], tiny: bool) -> str:
    """examples/fedsyn.toml, trained in three ways. A 3-NN's accuracy in % on 360 test images."""
    rows = []
    for (name, changes), (form, blur) in product(TRAINERS.items(), BLURS.items()):
        found = [run_cached(seed, example("fedsyn", blur), changes, TINY if tiny else {}) for seed in seeds]
        rows.append([name, form, *cells(found, "knn")])
    return table(("method", "statistics", *COLUMNS), rows)


def example(name: str, blur: float) -> Tables:
    tables = tomllib.loads((ROOT / f"examples/{name}.toml").read_text())
    tables["model"]["networks"]["blur"] = blur
    return tables


def cells(found: list[Finding], classifier: str) -> list[str]:
    tstr, gaussian, real = (f"{name}_{classifier}_accuracy" for name in ("tstr", "baseline_gaussian", "baseline_real"))
    shares = [
        [
            each.metrics[tstr],
            each.first.get(tstr, nan),
            *(each.metrics[name] for name in (gaussian, real, "precision", "recall")),
        ]
        for each in found
    ]
    costs = spread([each.seconds for each in found], 0), spread([each.megabytes for each in found], 0)
    return [
        *(
            "" if isnan(sum(column)) else spread([100 * share for share in column])
            for column in zip(*shares, strict=True)
        ),
        *costs,
    ]
