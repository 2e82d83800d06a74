"""Expands a sweep into its runs."""

from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from difflib import get_close_matches
from itertools import product
from math import exp, log, log10
from types import MappingProxyType
from typing import Any, TypeVar

from fedgen.basics.json_types import Table
from fedgen.errors import MOST_SHOWN, SettingError
from fedgen.files.keys import ABSENT, get
from fedgen.server.compare.differences import key_of
from fedgen.server.compare.labels import VALUES, labels_of, short_names
from fedgen.server.study.table import SEED, Random, Sweep, parse_sweep
from fedgen.settings.experiment import Experiment, experiment_of, with_overrides

Point = Mapping[str, object]
"""The {dotted key: value} that one run sets."""

Tables = Mapping[str, object]
"""An experiment as nested tables."""

NOTHING: Tables = MappingProxyType({})


def matches(point: Point, case: Point, common: Tables = NOTHING) -> bool:
    """Return whether a run has the settings of `case`. A list matches any item; a name matches a component."""

    def same(value: object, wanted: object) -> bool:
        if isinstance(value, bool) != isinstance(wanted, bool):
            return False  # true is not 1
        return value == wanted or (isinstance(value, Mapping) and value.get("name") == wanted)

    return all(
        any(same(_value(point, common, key), each) for each in (wanted if isinstance(wanted, list) else [wanted]))
        for key, wanted in case.items()
    )


def check_conditions(sweep: Sweep, common: Tables, experiments: Iterable[Experiment], source: str) -> None:
    """Refuse a condition on a setting that no run has, which would never hold."""
    conditions = [*(("when", rule.case) for rule in sweep.when), *(("skip", case) for case in sweep.skip)]
    if not conditions:
        return
    varied = list(_varied_points(sweep))
    tables = [common, *(each.model_dump() for each in experiments)]
    for name, key in dict.fromkeys((name, key) for name, case in conditions for key in case):
        places = [*((point, NOTHING) for point in varied), *((NOTHING, table) for table in tables)]
        if all(_value(point, table, key) is ABSENT for point, table in places):
            near = get_close_matches(key, {path for table in tables for path in _paths(table)}, n=1)
            advice = f"did you mean {near[0]!r}?" if near else "docs/reference/configuration.md lists all settings"
            raise SettingError(f"{source}: sweep.{name}: no run has a setting {key!r}; {advice}")


def check_labels(sweep: Sweep, common: Tables, experiments: Iterable[Experiment], source: str) -> None:
    """Refuse the label of a setting that no run has."""
    if not sweep.labels:
        return
    tables = [common, *_varied_points(sweep), *(each.model_dump() for each in experiments)]
    known = {path for table in tables for path in _paths(table)}
    ends = {".".join(path.split(".")[first:]) for path in known for first in range(path.count(".") + 1)}
    for key in dict.fromkeys(path.partition(VALUES)[0] for path in sweep.labels):
        if key not in ends:
            near = get_close_matches(key, sorted(ends), n=1)
            advice = f"did you mean {near[0]!r}?" if near else "docs/reference/configuration.md lists all settings"
            raise SettingError(f"{source}: sweep.labels: no run has a setting {key!r}; {advice}")


def _value(point: Point, common: Tables, key: str) -> object:
    """Return a run's value of a setting, or `ABSENT`."""
    parts = key.split(".")
    for length in range(len(parts), 0, -1):
        if (above := ".".join(parts[:length])) in point:
            return get({"value": point[above]}, ".".join(["value", *parts[length:]]), ABSENT)
    return get(common, key, ABSENT)


def _varied_points(sweep: Sweep) -> Iterator[Point]:
    for table in (sweep.grid, *sweep.zip):
        yield from ({key: value} for key, values in table.items() for value in values)
    yield from (*sweep.list, *(rule.set for rule in sweep.when))


def _paths(table: Tables, above: str = "") -> Iterator[str]:
    for key, value in table.items():
        yield f"{above}{key}"
        if isinstance(value, Mapping):
            yield from _paths(value, f"{above}{key}.")


MAX_NAME_LENGTH = 120

T = TypeVar("T")


@dataclass(frozen=True)
class Planned:
    """One run of a study. Its folder's `name` ends in `id`, the hash of all settings that decide its result.

    `other_labels` are the labels of the identical runs that were merged into it.
    """

    id: str
    name: str
    point: Point
    experiment: Experiment
    other_labels: tuple[str, ...] = ()

    def with_label(self) -> Planned:
        """Return the same run with a short name of its label and seed."""
        section = self.experiment.experiment
        return replace(self, name=f"{_folder_prefix(f'{section.label}, seed={section.seed}')}{self.id}")


def plan_runs(tables: Mapping[str, object], sweep: Sweep, source: str) -> list[Planned]:
    """Validate and return the distinct runs of a sweep, seed by seed. `tables` must not include [sweep]."""
    common = _with_defaults(tables, source)
    runs: dict[str, Planned] = {}
    for name, point, experiment in _build_runs(tables, list(points(sweep, common)), sweep, source, experiment_of):
        id = id_of(experiment, experiment.federation.rounds)
        run = runs.setdefault(id, Planned(id, f"{_folder_prefix(name)}{id}", point, experiment))
        if (label := experiment.experiment.label) not in (run.experiment.experiment.label, *run.other_labels):
            runs[id] = replace(run, other_labels=(*run.other_labels, label))
    check_conditions(sweep, common, (run.experiment for run in runs.values()), source)
    check_labels(sweep, common, (run.experiment for run in runs.values()), source)
    if not runs:
        raise _nothing_left(source)
    return list(runs.values())


def precheck_sweep(tables: Tables, source: str) -> None:
    """Check the names in all runs of a sweep file before torch is imported. Raises SettingError."""
    if "torch" in sys.modules:
        return
    base = {name: table for name, table in tables.items() if name != "sweep"}
    sweep = parse_sweep(tables.get("sweep", {}), source)
    if sweep.when or sweep.skip:
        with suppress(SettingError):
            with_overrides(deepcopy(base), source)
            return  # conditions may refer to defaults, which only the components know
    without_seeds = sweep.model_copy(update={"seeds": None})
    _build_runs(base, list(points(without_seeds, base)), without_seeds, source, with_overrides)


def _build_runs(
    tables: Tables, wanted: Sequence[Point], sweep: Sweep, source: str, make: Callable[[Table, str, Point], T]
) -> list[tuple[str, Point, T]]:
    """Return (name, settings, result of `make`) of each run, or raise one SettingError with the errors of all."""
    names = _names(wanted, short_names([key for keys in sweep.axes for key in keys]))
    runs = []
    refused: dict[str, list[str]] = {}
    for point, name in zip(wanted, names, strict=True):
        try:
            runs.append((name, point, make(deepcopy(dict(tables)), source, deepcopy(point))))
        except SettingError as error:
            for line in dict.fromkeys(str(error).removeprefix(f"{source}: ").splitlines()):
                refused.setdefault(line, []).append(name)
    if refused:
        raise SettingError(f"{source}: {_refusal(refused, len(wanted), bool(runs))}")
    return runs


def first_of(tables: Tables, sweep: Sweep, source: str) -> tuple[str, Experiment]:
    """Return the name and the experiment of a sweep's first run, without checking the others."""
    point = next(points(sweep, _with_defaults(tables, source)), None)
    if point is None:
        raise _nothing_left(source)
    [name] = _names([point], short_names([key for keys in sweep.axes for key in keys]))
    return name, experiment_of(deepcopy(dict(tables)), source, deepcopy(dict(point)))


def _nothing_left(source: str) -> SettingError:
    return SettingError(f"{source}: sweep.skip leaves no run; skip fewer combinations")


def _with_defaults(tables: Tables, source: str) -> Tables:
    """Return the tables with their defaults, or unchanged if they are not a valid experiment without the sweep."""
    try:
        return experiment_of(deepcopy(dict(tables)), source).model_dump()
    except SettingError:
        return tables


def _refusal(refused: Mapping[str, Sequence[str]], runs: int, possible: bool) -> str:
    """Format {error: names of runs}. `possible` says whether any of the `runs` is valid."""
    reasons = [f"{reason}{_in_which_runs(names, runs)}" for reason, names in refused.items()]
    more = [f"... and {len(reasons) - MOST_SHOWN} more reasons"] if len(reasons) > MOST_SHOWN else []
    remedy = "leave these out with sweep.skip, or set what only some runs need with sweep.when"
    return "\n".join([*reasons[:MOST_SHOWN], *more, *([f"to execute the other runs, {remedy}"] if possible else [])])


def _in_which_runs(names: Sequence[str], runs: int) -> str:
    if len(names) == runs:
        return ""
    return f" (in the run {names[0]})" if len(names) == 1 else f" (in runs such as {names[0]})"


def points(sweep: Sweep, common: Tables = NOTHING) -> Iterator[Point]:
    """Yield every combination that is not skipped. Seeds vary slowest, so a stopped study has some of everything."""
    axes: list[Sequence[Point]] = [[{key: value} for value in values] for key, values in sweep.grid.items()]
    axes += [[dict(zip(group, row, strict=True)) for row in zip(*group.values(), strict=True)] for group in sweep.zip]
    axes += [sweep.list] if sweep.list else []
    axes += [list(draw_points(sweep.random))] if sweep.random else []
    seeds = range(sweep.seeds) if isinstance(sweep.seeds, int) else sweep.seeds
    starts: Iterable[Point] = [{}] if seeds is None else [{SEED: seed} for seed in seeds]
    for seed, *parts in product(starts, *axes):
        point = {key: value for part in parts for key, value in part.items()} | dict(seed)
        for rule in sweep.when:
            if matches(point, rule.case, common):
                point |= rule.set
        if not any(matches(point, case, common) for case in sweep.skip):
            yield point


def draw_points(random: Random) -> Iterator[Point]:
    """Yield the points of a random search. Each key has its own random stream, so adding a key changes no other."""
    import numpy as np  # few sweeps draw their points

    columns = {}
    for key, choice in random.draws.items():
        key_seed = int.from_bytes(hashlib.sha256(key.encode()).digest()[:8], "big")
        quantiles = np.random.default_rng([random.seed, key_seed]).random(random.count)
        columns[key] = [_quantile_value(choice, float(quantile)) for quantile in quantiles]
    for row in zip(*columns.values(), strict=True):
        yield dict(zip(columns, row, strict=True))


def _quantile_value(choice: Any, share: float) -> Any:
    """Return a list's or range's value at quantile `share`, with four significant digits (more in a narrow range)."""
    if isinstance(choice, list):
        return choice[int(share * len(choice))]
    low = choice["low"]
    high = choice["high"]
    is_integer = isinstance(low, int) and isinstance(high, int)
    end = high + 1 if is_integer else high
    value = exp(log(low) + share * (log(end) - log(low))) if choice.get("log") else low + share * (end - low)
    narrow = int(log10(max(abs(low), abs(high)) / (high - low)))
    return min(int(value), high) if is_integer else float(f"{value:.{4 + (narrow if narrow > 1 else 0)}g}")


def id_of(experiment: Experiment, rounds: int) -> str:
    """Return the hash of everything that determines the result of a run with this number of rounds."""
    return short_id(experiment.identity, rounds)


def short_id(identity: str, rounds: int) -> str:
    return hashlib.sha256(f"{identity} {rounds}".encode()).hexdigest()[:10]


def _names(wanted: Sequence[Point], names: Mapping[str, str]) -> list[str]:
    """Describe every point in words that distinguish its values from those of the others."""
    words = {}
    for key in dict.fromkeys(key for point in wanted for key in point):
        values = [point[key] for point in wanted if key in point]
        words[key] = dict(zip(map(key_of, values), labels_of(values), strict=True))
    return [
        ", ".join(f"{names.get(key, key)}={words[key][key_of(value)]}" for key, value in point.items())
        for point in wanted
    ]


def _folder_prefix(name: str) -> str:
    """Return the prefix of a run's folder name, with only characters that every shell and file system accepts."""
    plain = re.sub(r"[^\w.=,+-]+", "_", name.replace(", ", ","), flags=re.ASCII)[:MAX_NAME_LENGTH]
    return f"{plain}-" if plain else ""
