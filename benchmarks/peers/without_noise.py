"""Generators without an epsilon, for a table of codes in one place: a Gaussian copula, and CTGAN.

python -m benchmarks.peers.without_noise SYSTEM WORK ROWS
"""
# mypy: disable-error-code="import-not-found,import-untyped,misc"

import json
import sys
from collections.abc import Callable, Mapping
from time import process_time

import numpy as np
import pandas as pd

Codes = Mapping[str, np.ndarray]

PLACES = 4_096
"""At which a kernel density is computed; it is smooth over some dozens of them."""


def copula(codes: Codes, named: set[str], rows: int, seed: int) -> Codes:
    """With the settings of its authors, who choose a distribution for each column.

    Names are numbers within an interval as long as they are frequent, as the authors of the package do it.
    """
    from copulas.multivariate import GaussianMultivariate

    look_densities_up()
    random = np.random.default_rng(seed)
    ends = {name: np.cumsum(np.bincount(codes[name])) / len(codes[name]) for name in named}
    columns = {}
    for name, own in codes.items():
        if name in named:
            low = np.concatenate([[0], ends[name]])[own]
            columns[name] = low + (ends[name][own] - low) * random.random(len(own))
        else:
            columns[name] = own.astype(np.float64)
    model = GaussianMultivariate(random_state=seed)
    model.fit(pd.DataFrame(columns))
    found = model.sample(rows)
    return {
        name: np.searchsorted(ends[name], found[name], "left").clip(0, len(ends[name]) - 1)
        if name in named
        else found[name].to_numpy()
        for name in codes
    }


def look_densities_up() -> None:
    """Have kernel densities in a table of `PLACES`: the package computes rows x rows numbers again at every step."""
    from copulas.univariate import GaussianKDE

    exact = GaussianKDE.cumulative_distribution

    def table(density: GaussianKDE) -> tuple[np.ndarray, np.ndarray]:
        if "places" not in vars(density):
            places = np.linspace(*density._get_bounds(), PLACES)
            density.places = places, np.concatenate([exact(density, part) for part in np.split(places, PLACES // 64)])
        return density.places  # type: ignore[no-any-return]

    def cumulative(density: GaussianKDE, x: np.ndarray) -> np.ndarray:
        return np.interp(x, *table(density))

    def percent_point(density: GaussianKDE, shares: np.ndarray) -> np.ndarray:
        places, reached = table(density)
        return np.interp(shares, reached, places)

    GaussianKDE.cumulative_distribution, GaussianKDE.percent_point = cumulative, percent_point


def ctgan(codes: Codes, named: set[str], rows: int, seed: int) -> Codes:
    """With the settings of its authors."""
    import torch
    from ctgan import CTGAN

    torch.manual_seed(seed)
    np.random.seed(seed)
    model = CTGAN(enable_gpu=False)
    model.fit(pd.DataFrame(dict(codes)), [*named])
    found = model.sample(rows)
    return {name: found[name].to_numpy() for name in codes}


SYSTEMS: Mapping[str, Callable[[Codes, set[str], int, int], Codes]] = {"copula": copula, "ctgan": ctgan}


def main(system: str, work: str, rows: str) -> None:
    with np.load(work) as file:
        settings = json.loads(str(file["settings"]))
        codes = {name: file[f"codes/{name}"] for name in json.loads(str(file["sizes"]))}
    began = process_time()
    found = SYSTEMS[system](codes, {*settings["named"]}, int(settings["rows"]), int(settings["seed"]))
    np.savez(rows, **found)
    print(json.dumps({"seconds": process_time() - began}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
