"""Finds columns that another column determines, as a postcode determines the town, for a draft schema."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from fedgen.plugins.tables.drafting.levels import Levels

MIN_EXPECTED_VIOLATIONS = 20.0
"""The number of rows that would have to break a dependency if its columns were independent."""

MAX_LEVEL_PAIRS = 1_000_000
"""Two columns are not compared if they have more pairs of levels than this, and than ten times their rows."""


@dataclass(frozen=True)
class Dependency:
    """The column `source` determines another one, whose cell is `lookup`[cell of the source]."""

    source: str
    lookup: dict[str, str]


def find_dependencies(columns: Mapping[str, Levels], sources: Collection[str]) -> dict[str, Dependency]:
    """Return the dependency of each column that one of the `sources` determines.

    Of two columns that determine each other, the later one is derived, or the one that is not a source. Of several
    possible sources, the one with the fewest levels is chosen among those that are not derived themselves.
    """
    positions = {name: position for position, name in enumerate(columns)}
    candidates: dict[str, list[Dependency]] = defaultdict(list)
    for source in sources:
        for name, column in columns.items():
            if name == source or not 2 <= len(column) <= len(columns[source]):
                continue
            is_mutual = len(column) == len(columns[source]) and name in sources
            if is_mutual and positions[name] < positions[source]:
                continue
            lookup = _build_lookup(columns[source], column)
            if lookup:
                candidates[name].append(Dependency(source, lookup))
    dependencies = {}
    for name, options in candidates.items():
        usable = [option for option in options if option.source not in candidates]
        if usable:
            dependencies[name] = min(usable, key=lambda option: len(columns[option.source]))
    return dependencies


def _build_lookup(source: Levels, column: Levels) -> dict[str, str] | None:
    """Return {source cell: cell} if the source determines the column, and not by coincidence."""
    if len(source) * len(column) > max(MAX_LEVEL_PAIRS, 10 * len(source.codes)):
        return None
    counts = source.cross_tabulate(column)
    if ((counts > 0).sum(1) > 1).any():
        return None
    levels = counts.argmax(1)
    # The first row with a level of the source defines the lookup, so only the further ones could break it.
    further_rows = (source.counts - 1).clip(0)
    expected_violations = (further_rows * (1 - column.frequencies[levels])).sum()
    if expected_violations < MIN_EXPECTED_VIOLATIONS:
        return None
    return {cell: column.cells[level] for cell, level in zip(source.cells, levels.tolist(), strict=True)}
