"""The axes of figures: which settings vary together, and where each row of a table lies on them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedgen.server.compare.differences import as_hashable, is_within
from fedgen.server.compare.labels import LABEL, named_value
from fedgen.server.compare.labels import value_name as in_words
from fedgen.settings.display_names import DECIDING, METHOD, PARTS

if TYPE_CHECKING:
    from fedgen.server.compare.table import Row, RunTable

Axis = tuple[str, ...]
"""Keys whose values vary together."""

MAX_TEXT_LENGTH = 44
"""The maximum length of a text in a figure."""

NOTHING = ("none", "-")
"""The labels of settings that a run does not use."""

WRAPPERS = "training.wrappers"

PUBLISHED = tuple(PARTS[WRAPPERS].values())
"""The wrappers that are known as methods under their own name."""

NEUTRAL_CONFIG = {"federation": {"mode": "gossip"}}
"""Settings under which local SGD gets a neutral name, which is correct for any value on another axis."""

FEDAVG = PARTS[METHOD]["sgd"]

METHOD_SETTINGS = (METHOD, WRAPPERS, "federation.server_optimizer", "training.proximal")
"""The settings that together determine the method's name in papers."""

COMPARED = (LABEL, *METHOD_SETTINGS, "aggregation.rule", "aggregation.wrappers")
"""The settings whose values compete with each other. All other settings are conditions."""

NEGLIGIBLE_CHANGE = 0.01
"""The largest negligible change of a metric, as a fraction of its range in the table."""


@dataclass(frozen=True)
class Sides:
    """The settings requested for rows and columns. If empty, the most informative ones are chosen."""

    rows: Axis = ()
    columns: Axis = ()


NO_SIDES = Sides()


@dataclass(frozen=True)
class Scale:
    """An axis of a figure. `words` and `in_files` map the values of `keys` to labels and to stable file names.

    `uncut_words` are the labels at any length, for tables.
    """

    name: str
    keys: Axis
    words: Mapping[tuple[Hashable, ...], str]
    in_files: Mapping[tuple[Hashable, ...], str]
    uncut_words: Mapping[tuple[Hashable, ...], str]

    @property
    def compared(self) -> bool:
        """Whether the values of this axis compete with each other, rather than being conditions."""
        return any(is_within(key, one) for key in self.keys for one in COMPARED)

    @property
    def heading(self) -> str:
        """The title of the axis, which is empty for run labels because they need none."""
        return "" if LABEL in self.keys else self.name

    def of(self, row: Row) -> str:
        return self.words[_position(row, self.keys)]

    def in_file(self, row: Row) -> str:
        """Return a row's position for use in a file name."""
        return self.in_files[_position(row, self.keys)]

    def named_value(self, row: Row) -> str:
        """Return a row's position, with the name of the setting if the value alone would say too little."""
        return named_value(self.name, self.of(row))


def scales(table: RunTable, axes: Sequence[Axis], sides: Sides = NO_SIDES) -> list[Scale]:
    """Return the axes on which the rows differ: first the requested ones, then one for each remaining setting.

    An axis includes a key's parameters and the component that it belongs to, so that no two rows have the same
    position, and all settings that always change with it. A setting is not an axis if it follows from the
    others, because validation has selected it or because the requested rows and columns identify every row.
    """
    over = table.choice.over if table.choice else ()
    remaining = [key for key in table.names if not any(is_within(key, one) for one in over)]
    if not _identify_rows(table, remaining):
        remaining = list(table.names)
    varying = []
    table_sides = [*filter(None, (sides.rows, sides.columns))]
    on_sides = [key for key in remaining if _overlaps((key,), (*sides.rows, *sides.columns))]
    sides_suffice = len(table_sides) == 2 and _identify_rows(table, on_sides)
    for axis in table_sides if sides_suffice else [*table_sides, *axes, *((key,) for key in table.names)]:
        inner = [key for one in axis for key in remaining if _overlaps((key,), (one,))]
        covarying = [
            key for key in remaining if key not in inner and any(_vary_together(table, key, one) for one in inner)
        ]
        # add the settings that rename the method, unless the other side has them
        if axis in table_sides and METHOD in axis:
            others = [key for side in table_sides if side != axis for key in side]
            taken = (*inner, *covarying, *others)
            covarying += [
                key for key in remaining if _overlaps((key,), METHOD_SETTINGS) and not _overlaps((key,), taken)
            ]
        keys = (
            (*inner, *covarying)
            if axis in table_sides
            else tuple(key for key in remaining if key in (*inner, *covarying))
        )
        remaining = [key for key in remaining if key not in keys]
        if len({_position(row, keys) for row in table.rows}) > 1:
            named = _naming_keys(table, axis, inner) if axis in table_sides else keys[:1]
            name = ", ".join(_shorten(table.heads[key]) for key in named)
            labels = _position_labels(table, keys, named)
            words = _distinct_in_order({place: _shorten(label) for place, label in labels.items()})
            varying.append(Scale(name, keys, words, _in_files(table, keys, named), _distinct_in_order(labels)))
    return varying


def _identify_rows(table: RunTable, keys: Sequence[str]) -> bool:
    """Return whether no two rows agree in all of these settings."""
    return len({_position(row, tuple(keys)) for row in table.rows}) == len(table.rows)


def _naming_keys(table: RunTable, side: Axis, keys: Sequence[str]) -> list[str]:
    """Leave out the parameters of a requested component that always change with an earlier one."""
    named: list[str] = []
    for setting in side:
        own = [key for key in keys if _overlaps((key,), (setting,)) and key not in named]
        named += [key for at, key in enumerate(own) if not any(_vary_together(table, key, one) for one in own[:at])]
    return named


def _in_files(table: RunTable, keys: Axis, named: Sequence[str]) -> dict[tuple[Hashable, ...], str]:
    """Return the text for file names of each position on an axis."""
    columns = list(table.names)
    names = {}
    for row in table.rows:
        labels = dict.fromkeys(row.labels[columns.index(key)] for key in keys)
        words = " + ".join(label for label in labels if label not in NOTHING) or "none"
        names[_position(row, keys)] = f"{', '.join(table.names[key] for key in named)} {words}"
    return names


def _vary_together(table: RunTable, one: str, other: str) -> bool:
    """Return whether the values of two settings correspond one to one."""
    pairs = {(_position(row, (one,)), _position(row, (other,))) for row in table.rows}
    return len(pairs) == len({first for first, _ in pairs}) == len({second for _, second in pairs})


def leading(table: RunTable, metric: str, axes: Sequence[Axis], sides: Sides = NO_SIDES) -> list[Scale]:
    """Return the scales, with those for rows and columns first.

    Unless they were requested, these are the scales with the most values among those that affect the metric.
    """
    all_scales = scales(table, axes, sides)
    of_sides = [
        next((one for one in all_scales if _overlaps(one.keys, side)), None) for side in (sides.rows, sides.columns)
    ]
    free = [scale for scale in all_scales if scale not in of_sides]
    weights = {scale.keys: len(scale.words) * _affects_metric(table, metric, all_scales, scale) for scale in free}
    best = sorted(free, key=lambda scale: weights[scale.keys], reverse=True)[: of_sides.count(None)]
    spare = iter([scale for scale in free if scale in best])
    first = [side or next(spare, None) for side in of_sides]
    return [*filter(None, first), *(scale for scale in free if scale not in best)]


def _overlaps(keys: Axis, side: Axis) -> bool:
    """Return whether any of the keys is a setting of `side`, a parameter of one, or a component that has one."""
    return any(is_within(key, one) or is_within(one, key) for key in keys for one in side)


def _affects_metric(table: RunTable, metric: str, every: Sequence[Scale], scale: Scale) -> bool:
    """Return whether rows that differ only on this scale differ in the metric by more than `NEGLIGIBLE_CHANGE`."""
    others = tuple(key for other in every if other != scale for key in other.keys)
    groups: dict[Hashable, list[float]] = {}
    for row in table.rows:
        if found := row.estimates.get(metric):
            groups.setdefault(_position(row, others), []).append(found.mean)
    means = [mean for group in groups.values() for mean in group]
    return any(max(group) - min(group) > NEGLIGIBLE_CHANGE * (max(means) - min(means)) for group in groups.values())


def sort_rows(rows: Sequence[Row], axes: Sequence[Scale]) -> list[Row]:
    """Sort rows by the first axis, then by the next, in the order of each axis's values."""
    ranks = [{place: number for number, place in enumerate(axis.words)} for axis in axes]
    return sorted(
        rows, key=lambda row: [rank[_position(row, axis.keys)] for rank, axis in zip(ranks, axes, strict=True)]
    )


def _position(row: Row, keys: Axis) -> tuple[Hashable, ...]:
    return tuple(as_hashable(row.settings[key]) for key in keys)


def _position_labels(table: RunTable, keys: Axis, named: Sequence[str]) -> dict[tuple[Hashable, ...], str]:
    """Label each position, leaving out equal and empty values while labels stay distinct. `named` are in the title."""
    columns = list(table.names)
    short: dict[tuple[Hashable, ...], str] = {}
    full: dict[tuple[Hashable, ...], str] = {}
    for row in table.rows:
        names = dict(zip(columns, row.names, strict=True))
        other_keys = tuple(key for key in columns if key not in keys)
        if METHOD in keys and _overlaps(other_keys, DECIDING):
            names[METHOD] = in_words(
                METHOD, row.labels[columns.index(METHOD)], NEUTRAL_CONFIG, row.runs[0].study_labels
            )
        labels = [names[key] for key in keys]
        place = _position(row, keys)
        implied = DECIDING if METHOD in keys else ()  # the name of the method implies these
        if WRAPPERS in keys and names.get(METHOD) == FEDAVG and names[WRAPPERS].startswith(PUBLISHED):
            implied = (*implied, METHOD)
        informative = [label for key, label in zip(keys, labels, strict=True) if not _overlaps((key,), implied)]
        short[place] = " + ".join(dict.fromkeys(label for label in informative if label not in NOTHING)) or labels[0]
        words = {key: named_value(_shorten(table.heads[key]), label) for key, label in zip(keys, labels, strict=True)}
        full[place] = ", ".join(words.values())
        if len(named) > 1:
            short[place] = ", ".join(words[key] for key in named)
    counts = Counter(short.values())
    return {place: word if counts[word] == 1 else full[place] for place, word in short.items()}


def _distinct_in_order(labels: Mapping[tuple[Hashable, ...], str]) -> dict[tuple[Hashable, ...], str]:
    """Sort the positions by the first appearance of their values, and number the labels that are equal."""
    counts = Counter(labels.values())
    numbers = {place: number for number, place in enumerate(labels, 1)}
    ranks = [
        {value: number for number, value in enumerate(dict.fromkeys(values))} for values in zip(*labels, strict=True)
    ]
    return {
        place: word if counts[word] == 1 else f"{word} ({numbers[place]})"
        for place, word in sorted(
            labels.items(), key=lambda found: [rank[at] for rank, at in zip(ranks, found[0], strict=True)]
        )
    }


def _shorten(word: str) -> str:
    return word if len(word) <= MAX_TEXT_LENGTH else f"{word[: MAX_TEXT_LENGTH - 16]} ... {word[-11:]}"
