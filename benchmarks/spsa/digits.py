"""The cost of quantising the derivative, and which settings tolerate Byzantine clients."""

from typing import Any

from benchmarks.helpers.harness import spread, table
from benchmarks.spsa.setting import STEPS, trained

CODES = ("float32", "int8", "log8", "int4", "sign")


def codes(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) on digits after 2,000 steps of 8 clients, by code."""
    rows = []
    for code in CODES[: 2 if tiny else None]:
        found = [trained(seed, 20 if tiny else STEPS, {"code": code}) for seed in seeds]
        rows.append([code, spread([each.accuracy for each in found]), f"{found[-1].seconds:.0f}"])
    return table(("code", "accuracy", "CPU s a run"), rows)


ATTACKS: dict[str, dict[str, Any]] = {
    "none": {},
    "sign flip": {"attack": "sign_flip", "clients": 2},
    "largest number": {"attack": {"name": "constant", "value": 127.0}, "clients": 2},
    "random numbers": {"attack": {"name": "uniform", "low": -127.0, "high": 127.0}, "clients": 2},
}
DEFENCES: dict[str, dict[str, Any]] = {
    "none": {},
    "one bit": {"code": "sign"},
    "all measure one direction": {"group": 8},
    "audit every 8, clip 2": {"audit_every": 8, "clip": 2.0},
    "audit every 8, clip 2, bounded": {"audit_every": 8, "clip": 2.0, "bounded": True},
}


def byzantine(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) on digits after 2,000 steps where two of eight clients attack, by what is done against them."""
    rows = []
    attacks = dict(list(ATTACKS.items())[: 2 if tiny else None])
    for name, method in list(DEFENCES.items())[-1 if tiny else None :]:
        cells = [
            spread([trained(seed, 20 if tiny else STEPS, method, 8, attack).accuracy for seed in seeds])
            for attack in attacks.values()
        ]
        rows.append([name, *cells])
    return table(("defence", *attacks), rows)
