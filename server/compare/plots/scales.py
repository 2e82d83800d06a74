"""The axes of figures: which settings vary together, and where each row of a table lies on them.

An *axis* is a tuple of keys, such as ("byzantine.clients", "aggregation.f"), and a row's *position* on it has the row's
values, such as (2, 2). A *scale* is an axis with a text for each position. The *sides* are the axes that the user has
requested for the rows and columns of heat maps.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

from fedgen.server.compare.differences import UNSET, as_hashable, is_within
from fedgen.server.compare.grouping import group_by, ranks_by_appearance
from fedgen.server.compare.labels import LABEL, named_value, value_name
from fedgen.server.formatting import join_words, upper_first
from fedgen.settings.display_names import DECIDING, METHOD, PARTS

if TYPE_CHECKING:  # it imports NumPy, which the check of a sweep's names does without
    from fedgen.server.compare.table import Row, RunTable

Axis = tuple[str, ...]
"""Keys whose values vary together."""

Position = tuple[Hashable, ...]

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
    words: Mapping[Position, str]
    in_files: Mapping[Position, str]
    uncut_words: Mapping[Position, str]

    @property
    def compared(self) -> bool:
        """Whether the values of this axis compete with each other, rather than being conditions."""
        return any(is_within(key, *COMPARED) for key in self.keys)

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


def leading_scales(table: RunTable, metric: str, axes: Sequence[Axis], sides: Sides = NO_SIDES) -> list[Scale]:
    """Return the scales, with those for rows and columns first.

    Unless they were requested, these are the scales with the most values among those that affect the metric.
    """
    all_scales = scales(table, axes, sides)
    down = _scale_of_side(all_scales, sides.rows)
    requested = [down, _scale_of_side([scale for scale in all_scales if scale != down], sides.columns)]
    free = [scale for scale in all_scales if scale not in requested]

    def importance(scale: Scale) -> int:
        return len(scale.words) if _affects_metric(table, metric, all_scales, scale) else 0

    best = sorted(free, key=importance, reverse=True)[: requested.count(None)]
    substitutes = (scale for scale in free if scale in best)  # in the order of the table
    first = [scale or next(substitutes, None) for scale in requested]
    return [*filter(None, first), *(scale for scale in free if scale not in best)]


def _scale_of_side(all_scales: Sequence[Scale], side: Axis) -> Scale | None:
    return next((scale for scale in all_scales if any(_overlaps(key, side) for key in scale.keys)), None)


def _affects_metric(table: RunTable, metric: str, all_scales: Sequence[Scale], scale: Scale) -> bool:
    """Return whether rows that differ only on this scale differ in the metric by more than `NEGLIGIBLE_CHANGE`."""

    def range_of(rows: Sequence[Row]) -> float:
        means = [row.estimates[metric].mean for row in rows]
        return max(means) - min(means)

    other_keys = [key for other in all_scales if other != scale for key in other.keys]
    rows = [row for row in table.rows if metric in row.estimates]
    groups = group_by(rows, lambda row: _position(row, other_keys)).values()
    return bool(rows) and max(map(range_of, groups)) > NEGLIGIBLE_CHANGE * range_of(rows)


def scales(table: RunTable, axes: Sequence[Axis], sides: Sides = NO_SIDES) -> list[Scale]:
    """Return the axes on which the rows differ: first the requested ones, then one for each remaining setting.

    An axis includes a key's parameters and the component that it belongs to, unless another axis names them, and all
    settings that always change with it. A setting is not an axis if it follows from the others: validation has
    selected it, it only accompanies them, or the requested rows and columns identify every row.
    """
    tuned = table.choice.over if table.choice else ()
    remaining = [key for key in table.names if not is_within(key, *tuned)]
    if not _identify_rows(table, remaining):
        remaining = list(table.names)
    requested = [side for side in (sides.rows, sides.columns) if side]
    for key in _accompanying_keys(table, remaining, axes):
        others = [other for other in remaining if other != key]
        if key not in chain(*requested) and _identify_rows(table, others):
            remaining = others
    on_sides = [key for key in remaining if _overlaps(key, (*sides.rows, *sides.columns))]
    sides_suffice = len(requested) == 2 and _identify_rows(table, on_sides)
    other_axes = [] if sides_suffice else [*axes, *((key,) for key in table.names)]
    named = set(chain(*requested, *([] if sides_suffice else axes)))
    found = []
    for axis in (*requested, *other_axes):
        available = [key for key in remaining if key in axis or key not in named]
        own = [key for setting in axis for key in available if _overlaps(key, [setting])]
        keys = own + [key for key in remaining if key not in own and _varies_with(table, key, own)]
        if axis in requested and METHOD in axis:  # add the settings that rename it, unless the other side has them
            taken = keys + [key for side in requested if side != axis for key in side]
            keys += [key for key in remaining if _overlaps(key, METHOD_SETTINGS) and not _overlaps(key, taken)]
        if axis not in requested:
            keys = [key for key in remaining if key in keys]  # in the order of the table
        remaining = [key for key in remaining if key not in keys]
        if _count_positions(table, keys) > 1:
            title_keys = _title_keys(table, axis, own) if axis in requested else keys[:1]
            found.append(_build_scale(table, tuple(keys), title_keys))
    return found


def _accompanying_keys(table: RunTable, keys: Sequence[str], axes: Sequence[Axis]) -> list[str]:
    """Return the keys that a study did not vary itself, such as a rule's own rate, unless they name a competitor.

    Without the `axes` of a study, only the learning rates of competitors are taken for such keys.
    """
    if not axes:
        has_competitors = any(is_within(key, *COMPARED) and not key.endswith(".lr") for key in keys)
        return [key for key in keys if has_competitors and key.endswith(".lr")]

    def is_swept(key: str, setting: str) -> bool:
        is_own_parameter = is_within(key, setting) and (setting not in keys or _follows(table, key, [setting]))
        return is_own_parameter or is_within(setting, key)

    return [key for key in keys if key not in COMPARED and not any(is_swept(key, each) for each in chain(*axes))]


def describe_hidden_settings(table: RunTable, shown: Sequence[Scale]) -> list[str]:
    """State the values of the settings that differ between rows, but are on no scale and were not selected."""
    tuned = table.choice.over if table.choice else ()
    on_scales = [key for scale in shown for key in scale.keys]
    hidden = [key for key in table.names if key not in on_scales and not is_within(key, *tuned)]
    return [_describe_values(table, key, shown) for key in hidden if _count_positions(table, [key]) > 1]


def _describe_values(table: RunTable, key: str, shown: Sequence[Scale]) -> str:
    """Return a sentence such as "Learning rate: 0.3 for Krum; otherwise 0.1."."""
    deciding = [scale for scale in shown if _follows(table, key, scale.keys)][:1] or shown
    concerned = [row for row in table.rows if row.settings[key] is not UNSET]
    cases = {
        value: dict.fromkeys(" with ".join(scale.named_value(row) for scale in deciding) for row in rows)
        for value, rows in group_by(concerned, lambda row: row.runs[0].names[key]).items()
    }
    usual = max(cases, key=lambda value: len(cases[value]))
    if len(concerned) < len(table.rows):  # the other rows have no such setting
        return (
            f"{upper_first(table.heads[key])}: {'; '.join(f'{each} for {join_words(cases[each])}' for each in cases)}."
        )
    exceptions = "".join(f"{value} for {join_words(cases[value])}; " for value in cases if value != usual)
    return f"{upper_first(table.heads[key])}: {exceptions}otherwise {usual}."


def _title_keys(table: RunTable, side: Axis, keys: Sequence[str]) -> list[str]:
    """Leave out the parameters of a requested component that always change with an earlier one."""
    title_keys: list[str] = []
    for setting in side:
        own = [key for key in keys if _overlaps(key, [setting]) and key not in title_keys]
        title_keys += [key for index, key in enumerate(own) if not _varies_with(table, key, own[:index])]
    return title_keys


def _build_scale(table: RunTable, keys: Axis, title_keys: Sequence[str]) -> Scale:
    title = ", ".join(_shorten(table.heads[key]) for key in title_keys)
    title_in_files = ", ".join(table.names[key] for key in title_keys)
    brief, full, in_files = {}, {}, {}
    for row in table.rows:
        position = _position(row, keys)
        brief[position], full[position] = _describe_position(table, row, keys, title_keys)
        in_files[position] = f"{title_in_files} {_join_used(row.runs[0].labels[key] for key in keys) or 'none'}"
    counts = Counter(brief.values())
    texts = {position: text if counts[text] == 1 else full[position] for position, text in brief.items()}
    shortened = {position: _shorten(text) for position, text in texts.items()}
    return Scale(title, keys, _distinct_in_order(shortened), in_files, _distinct_in_order(texts))


def _describe_position(table: RunTable, row: Row, keys: Axis, title_keys: Sequence[str]) -> tuple[str, str]:
    """Return a brief text, without equal, unused and implied values, and a full one in case that is ambiguous."""
    run = row.runs[0]
    names = {key: run.names[key] for key in keys}
    implied: list[str] = []
    if METHOD in keys:
        implied += DECIDING  # by the name of the method
        if any(_overlaps(key, DECIDING) for key in table.names if key not in keys):
            names[METHOD] = value_name(METHOD, run.labels[METHOD], NEUTRAL_CONFIG, run.study_labels)
        if names[METHOD] == FEDAVG and names.get(WRAPPERS, "").startswith(PUBLISHED):
            implied.append(METHOD)
    with_headings = {key: named_value(_shorten(table.heads[key]), name) for key, name in names.items()}
    if len(title_keys) > 1:
        brief = ", ".join(with_headings[key] for key in title_keys)
    else:
        brief = _join_used(names[key] for key in keys if not _overlaps(key, implied)) or names[keys[0]]
    return brief, ", ".join(with_headings.values())


def _join_used(texts: Iterable[str]) -> str:
    return " + ".join(text for text in dict.fromkeys(texts) if text not in NOTHING)


def _distinct_in_order(texts: Mapping[Position, str]) -> dict[Position, str]:
    """Sort the positions by the first appearance of their values, and number the texts that are equal."""
    counts = Counter(texts.values())
    numbered = {}
    for number, (position, text) in enumerate(texts.items(), 1):
        numbered[position] = text if counts[text] == 1 else f"{text} ({number})"
    ranks_by_key = [ranks_by_appearance(values) for values in zip(*texts, strict=True)]

    def sort_key(position: Position) -> list[int]:
        return [ranks[value] for ranks, value in zip(ranks_by_key, position, strict=True)]

    return {position: numbered[position] for position in sorted(texts, key=sort_key)}


def sort_rows(rows: Sequence[Row], axes: Sequence[Scale]) -> list[Row]:
    """Sort rows by the first axis, then by the next, in the order of each axis's values."""
    ranks = {axis.keys: ranks_by_appearance(axis.words) for axis in axes}
    return sorted(rows, key=lambda row: [ranks[keys][_position(row, keys)] for keys in ranks])


def _position(row: Row, keys: Sequence[str]) -> Position:
    return tuple(as_hashable(row.settings[key]) for key in keys)


def _count_positions(table: RunTable, keys: Sequence[str]) -> int:
    return len({_position(row, keys) for row in table.rows})


def _identify_rows(table: RunTable, keys: Sequence[str]) -> bool:
    """Return whether no two rows agree in all of these settings."""
    return _count_positions(table, keys) == len(table.rows)


def _follows(table: RunTable, key: str, others: Sequence[str]) -> bool:
    """Return whether rows that agree in all the `others` also agree in this setting."""
    return _count_positions(table, [key, *others]) == _count_positions(table, others)


def _varies_with(table: RunTable, key: str, others: Sequence[str]) -> bool:
    """Return whether the values of a setting correspond one to one to those of any of the `others`."""
    return any(_follows(table, key, [other]) and _follows(table, other, [key]) for other in others)


def _overlaps(key: str, settings: Sequence[str]) -> bool:
    """Return whether a key is one of the settings, a parameter of one, or a component that has one."""
    return any(is_within(key, setting) or is_within(setting, key) for setting in settings)


def _shorten(word: str) -> str:
    return word if len(word) <= MAX_TEXT_LENGTH else f"{word[: MAX_TEXT_LENGTH - 16]} ... {word[-11:]}"
