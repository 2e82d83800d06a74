"""Enumerates the points of a sweep: the combinations of values that its runs set."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from math import exp, floor, log, log10, prod
from typing import Any

from fedgen.errors import SettingError
from fedgen.server.study.planning.conditions import NO_TABLES, Point, Tables, matches
from fedgen.server.study.planning.sweep_settings import SEED, Random, Sweep

MAX_POINTS = 100_000
"""The largest search space of a new study. Planning it takes minutes, and all its points are held in memory."""


def enumerate_points(sweep: Sweep, common: Tables = NO_TABLES) -> Iterator[Point]:
    """Yield every combination that is not skipped. Seeds vary slowest, so a stopped study has some of everything."""
    return (point for _, point in enumerate_combinations(sweep, common))


def enumerate_combinations(sweep: Sweep, common: Tables) -> Iterator[tuple[Point, Point]]:
    """Like `enumerate_points`, but yield each point before and after `sweep.when`."""
    for seed, *positions in product(*axes_of(sweep)):
        combination = {key: value for settings in (*positions, seed) for key, value in settings.items()}
        point = dict(combination)
        for rule in sweep.when:
            if matches(point, rule.case, common):
                point |= rule.set
        if not any(matches(point, case, common) for case in sweep.skip):
            yield combination, point


def count_points(sweep: Sweep) -> dict[str, int]:
    """Return the number of alternatives of each axis, and of the seeds, without listing them."""
    sizes = {key: len(values) for key, values in sweep.grid.items()}
    sizes |= {key: len(values) for paired_lists in sweep.zip for key, values in [*paired_lists.items()][:1]}
    sizes["list"] = len(sweep.list) or 1
    sizes["random.count"] = sweep.random.count if sweep.random else 1
    sizes["seeds"] = sweep.seeds if isinstance(sweep.seeds, int) else len(sweep.seeds or [0])
    return sizes


def has_too_many_points(sweep: Sweep, is_stored: bool = False) -> bool:
    """A stored study may have begun without the limit, but no version could plan a hundred times as many."""
    return prod(count_points(sweep).values()) > MAX_POINTS * (100 if is_stored else 1)


def check_point_count(sweep: Sweep, source: str, is_stored: bool = False) -> None:
    """Raise SettingError for a search space that is too large to list."""
    if has_too_many_points(sweep, is_stored):
        sizes = count_points(sweep)
        factors = ", ".join(f"{name}: {size:,}" for name, size in sizes.items() if size > 1)
        raise SettingError(
            f"{source}: the sweep has {prod(sizes.values()):,} combinations ({factors}), and at most {MAX_POINTS:,} "
            "are supported; use fewer values, or a random search. A single seed is written as a list, such as [42]"
        )


def _seed_points(sweep: Sweep) -> list[Point]:
    if sweep.seeds is None:
        return [{}]
    seeds = range(sweep.seeds) if isinstance(sweep.seeds, int) else sweep.seeds
    return [{SEED: seed} for seed in seeds]


def axes_of(sweep: Sweep) -> Iterator[Sequence[Point]]:
    """Yield the alternatives of each axis, beginning with the seeds. A run takes one from every axis."""
    yield _seed_points(sweep)
    for key, values in sweep.grid.items():
        yield [{key: value} for value in values]
    for paired_lists in sweep.zip:
        yield list(_pair_by_position(paired_lists))
    if sweep.list:
        yield sweep.list
    if sweep.random:
        yield list(draw_points(sweep.random))


def draw_points(random: Random) -> Iterator[Point]:
    """Draw the points of a random search. Each key has its own random stream, so adding a key changes no other."""
    import numpy as np  # few sweeps draw their points

    columns = {}
    for key, choice in random.draws.items():
        key_seed = int.from_bytes(hashlib.sha256(key.encode()).digest()[:8], "big")
        quantiles = np.random.default_rng([random.seed, key_seed]).random(random.count)
        columns[key] = [_quantile_value(choice, float(quantile)) for quantile in quantiles]
    return _pair_by_position(columns)


def _pair_by_position(columns: Mapping[str, Sequence[object]]) -> Iterator[Point]:
    for row in zip(*columns.values(), strict=True):
        yield dict(zip(columns, row, strict=True))


def _quantile_value(choice: Any, quantile: float) -> Any:
    """Return the value of a list or a range at a quantile, with four significant digits, or more in a narrow range."""
    if isinstance(choice, list):
        return choice[int(quantile * len(choice))]
    low = choice["low"]
    high = choice["high"]
    is_integer = isinstance(low, int) and isinstance(high, int)
    end = high + 1 if is_integer else high
    if choice.get("log"):
        log_range = log(end) - log(low)
        value = exp(log(low) + quantile * log_range)
    else:
        value = low + quantile * (end - low)
    if is_integer:
        return _to_integer(value, low, high)
    shared_digits = int(log10(max(abs(low), abs(high)) / (high - low)))  # the leading ones of `low` and `high`
    digits = 4 + shared_digits if shared_digits > 1 else 4
    rounded = float(f"{value:.{digits}g}")
    return float(min(max(rounded, low), high))


def _to_integer(value: float, low: int, high: int) -> int:
    """Map a value in [low, high + 1) to an integer from `low` to `high`, each of which gets an interval of length 1.

    Stored studies have rounded towards zero, so `floor` would change all their negative points. That rounding leaves a
    negative `low` without an interval, and gives two to the integer nearest to zero. One of these goes to `low`.
    """
    is_in_spare_interval = floor(value) == min(high, -1)
    return low if is_in_spare_interval else min(int(value), high)
