"""GGEUR and heads in closed form: choice of a head, uploads, attacks and privacy.

python -m benchmarks.ggeur [--tiny] [SEED ...] [TABLE ...]

Tables: office.1, office.5 and banking (which head), baselines, uploads, attacks, privacy.

Numbers are of the test set in the final round, for the cases of helpers/ggeur_cases.py, with settings chosen as in
helpers/ggeur_heads.py. "reimplemented": the best round on the test set with the procedure of the public
implementation (helpers/published_ggeur.py).
"""

import sys
from functools import partial
from statistics import mean
from typing import Any

from benchmarks.helpers.ggeur_cases import BANKING, CLOSED, OFFICE_1, OFFICE_5, Row
from benchmarks.helpers.ggeur_heads import baseline_table, heads_table
from benchmarks.helpers.harness import header, spread, table
from fedgen.geometry.uploads import LowRank, PackedUpload, SumsUpload, dense_bytes, size_bytes

UPLOADS: dict[str, tuple[Row, Any]] = {
    "packed, float64": ({}, SumsUpload(10, 512)),
    "packed, float16": ({"precision": "float16"}, PackedUpload(10, 512)),
    "rank 32, float16": ({"upload": "low_rank", "precision": "float16"}, LowRank(10, 512, 32)),
    "rank 8, float16": ({"upload": "low_rank", "rank": 8, "precision": "float16"}, LowRank(10, 512, 8)),
    "second moment, float16": ({"upload": "second_moment", "precision": "float16"}, PackedUpload(10, 512, shared=True)),
}
FIXED_PENALTY: Row = {"penalty": 0.03}
"""All uploads get the same penalty, so that only their statistics differ."""


def uploads_table(seeds: tuple[int, ...], tiny: bool) -> str:
    rows = []
    for name, (ggeur, upload) in list(UPLOADS.items())[: 2 if tiny else None]:
        cells = []
        for case in (OFFICE_1, OFFICE_5):
            for more in (CLOSED, {}):
                finals = (case.accuracies(seed, {**ggeur, **FIXED_PENALTY, **more})[-1] for seed in seeds)
                cells.append(f"{mean(finals):.1f}")
        times = dense_bytes(10, 512) / size_bytes(upload)
        rows.append([name, f"{size_bytes(upload) / 1e6:.2f}", f"{times:.0f}", *cells])
    columns = ("ridge, beta .1", "with rounds, beta .1", "ridge, beta .5", "with rounds, beta .5")
    return table(("Office LDS, 10 classes, d = 512", "MB a client", "times smaller than dense float64", *columns), rows)


def attacks_table(seeds: tuple[int, ...], tiny: bool) -> str:
    """One of four clients sends its statistics times 100; mean over the choice of this client."""
    rows = []
    for name, (ggeur, _) in list(UPLOADS.items())[: 1 if tiny else None]:
        cells = []
        for pooling in ("plain", "bounded"):
            chosen = {**ggeur, **FIXED_PENALTY, **CLOSED, "pooling": pooling}
            cells.append(mean(OFFICE_1.accuracies(seed, chosen)[-1] for seed in seeds))
            attacks = [{"attack": {"name": "scaling", "scale": 100.0}, "clients": [client]} for client in range(4)]
            attacked = [OFFICE_1.accuracies(seed, chosen, byzantine=attack)[-1] for seed in seeds for attack in attacks]
            cells.append(mean(attacked))
        rows.append([name, *(f"{cell:.1f}" for cell in cells)])
    return table(("Office LDS, beta .1, ridge", "plain", "plain, attacked", "bounded", "bounded, attacked"), rows)


SETTINGS: Row = {"penalty": 0.003, "shrinkage": 0.1}
"""Settings of the heads on Banking77, chosen by validation."""


def privacy_table(seeds: tuple[int, ...], tiny: bool) -> str:
    """Heads from noisy sums; every embedding has norm 10, so clip = 10 clips none."""
    rows = []
    for epsilon in (None,) if tiny else (None, 8.0, 4.0, 2.0, 1.0):
        cells = []
        for start in ("ridge", "lda"):
            private = {} if epsilon is None else {"epsilon": epsilon, "clip": 10.0}
            chosen = {"upload": "second_moment", "start": start, **SETTINGS, **private, **CLOSED}
            cells.append(spread([BANKING.accuracies(seed, chosen)[-1] for seed in seeds]))
        rows.append(["none" if epsilon is None else f"{epsilon:g}", *cells])
    return table(("Banking77, epsilon at delta 1e-5", "ridge", "LDA"), rows)


TABLES = {
    "office.1": partial(heads_table, OFFICE_1),
    "office.5": partial(heads_table, OFFICE_5),
    "banking": partial(heads_table, BANKING),
    "baselines": partial(baseline_table, (OFFICE_1, OFFICE_5)),
    "uploads": uploads_table,
    "attacks": attacks_table,
    "privacy": privacy_table,
}


if __name__ == "__main__":
    words = [word for word in sys.argv[1:] if word != "--tiny"]
    small, seeds_of = "--tiny" in sys.argv, tuple(int(word) for word in words if word.isdigit())
    print(header("python -m benchmarks.ggeur", ("torch", "numpy")))
    for wanted in [word for word in words if not word.isdigit()] or list(TABLES):
        print(f"\n{TABLES[wanted](seeds_of or ((0,) if small else (0, 1, 2)), small)}", flush=True)
