"""Formats numbers and names for people: units, metric names, printable text."""

import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import median

from fedgen.basics.amounts import format_count as format_count
from fedgen.basics.amounts import human_bytes as human_bytes
from fedgen.basics.amounts import human_count as human_count
from fedgen.evaluation.metric_names import PERSONALISED, MetricName, baselines_of, in_words
from fedgen.evaluation.units import is_above_one
from fedgen.settings.display_names import OWN_F, part_in_words
from fedgen.tracking.record import NOT_FINITE

OUTCOMES = ("admitted", "late", "lost", "failed", "rejected")
STATE_MARKS = {"completed": "✓", "degraded": "▲", "failed": "✕", "stopped": "■", "killed": "■", "running": "…"}


def states_of(states: Iterable[str]) -> str:
    """Count the states, such as "4 completed, 2 failed"."""
    return ", ".join(f"{count} {state}" for state, count in Counter(states).items())


def join_words(words: Iterable[str]) -> str:
    *first, last = [*words] or [""]
    return f"{', '.join(first)} and {last}" if first else last


def align_columns(lines: Sequence[Sequence[str]], texts: int | None = None) -> str:
    """Columns of equal width; those behind the first `texts` have numbers, which stand to the right.

    >>> print(align_columns([["rule", "accuracy"], ["median", "81"]], texts=1))
    rule    accuracy
    median        81
    """
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    sides = ["<" if texts is None or place < texts else ">" for place in range(len(widths))]
    padded = [
        [f"{word:{side}{width}}" for word, side, width in zip(line, sides, widths, strict=True)] for line in lines
    ]
    return "\n".join("  ".join(line).rstrip() for line in padded)


def leading_metric(names: Iterable[str], preferred: str = "") -> str | None:
    """Choose the metric to show first: by test, validation, training; then accuracies, quality, others, loss, peers.

    If there are personalised models, the mean over their local test sets takes the place of the global model's metric.
    The measure that a run's `training.evaluate` has `preferred` comes before all others.
    """
    names = [*names]
    is_personalised = PERSONALISED in names

    def order(name: str) -> tuple[int, int, str]:
        metric = MetricName.of(name)
        is_leading = metric.statistic == "client" if is_personalised else not metric.of_participants
        if not is_leading or metric.measure.startswith("baseline_") or metric.of_attack:
            rank = 5
        elif metric.measure == preferred:
            rank = -1
        elif metric.measure == "loss":
            rank = 4
        else:
            measure = metric.measure
            preferences = [measure == "accuracy", measure.endswith("accuracy"), measure == "quality"]
            rank = preferences.index(True) if any(preferences) else len(preferences)
        return ("test", "validation", "train").index(metric.split), rank, metric.base

    return min(names, key=order, default=None)


def is_share(name: str) -> bool:
    return MetricName.of(name).is_share


def metric_label(name: str) -> str:
    """A metric above a column or beside an axis, such as "validation accuracy (%)"."""
    return f"{in_words(name)} (%)" if is_share(name) else in_words(name)


def upper_first(words: str) -> str:
    return words[:1].upper() + words[1:]


def finite(value: object) -> float | None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    try:
        number = float(value)
    except OverflowError:
        return None
    return number if math.isfinite(number) else None


def numbers(mapping: object) -> dict[str, float]:
    """{printable name: finite number} of a mapping; empty for any other value."""
    if not isinstance(mapping, Mapping):
        return {}
    return {printable(name): number for name, value in mapping.items() if (number := finite(value)) is not None}


def measures(mapping: object) -> dict[str, float | str | None]:
    """Return {printable name: finite number, one of `NOT_FINITE`, or None} of a mapping; empty for other values."""
    if not isinstance(mapping, Mapping):
        return {}
    metrics: dict[str, float | str | None] = {}
    for name, value in mapping.items():
        if value is None or value in NOT_FINITE:
            metrics[printable(name)] = value
        elif (number := finite(value)) is not None:
            metrics[printable(name)] = number
        elif isinstance(value, float):
            metrics[printable(name)] = "NaN" if math.isnan(value) else NOT_FINITE[1 + (value < 0)]
    return metrics


def round_name(round: int) -> str:
    """-1 -> ``before training``; 3 -> ``round 3``. The first round of training is round 0."""
    return "before training" if round < 0 else f"round {round}"


def in_round(round: int) -> str:
    return round_name(round) if round < 0 else f"in {round_name(round)}"


def after_rounds(count: int) -> str:
    return f"after {format_count(count, 'round')}" if count > 0 else "before training"


def members_of(mode: object) -> str:
    return "peers" if mode == "gossip" else "clients"


def bound_name(event: Mapping[str, object]) -> str:
    """Return what a `bound_broken` event calls its f, which a custom rule may have of its own."""
    return OWN_F if OWN_F in str(event.get("reason")) else "aggregation.f"


def printable(text: object) -> str:
    """`text` on one line without control characters, as messages may quote untrusted clients."""
    return "".join(character if character.isprintable() else " " for character in str(text))


def markdown(text: str) -> str:
    """Escape text so that it forms no Markdown table, emphasis, code, HTML or link."""
    return re.sub(r"[\\`*<|\[]|(?<![^\W_])_|_(?![^\W_])", lambda found: f"\\{found[0]}", text)


def human_seconds(seconds: float) -> str:
    """200 -> ``3 min 20 s``."""
    if abs(seconds) < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    if abs(seconds) < 59.95:
        return f"{seconds:.1f} s" if abs(seconds) < 9.95 else f"{seconds:.0f} s"
    if abs(seconds) > 1e10:
        return f"{seconds:.2g} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours >= 48:
        return f"{hours // 24} d {hours % 24} h"
    return f"{hours} h {minutes:02d} min" if hours else f"{minutes} min {rest:02d} s"


def human_metric(name: str, value: float | str | None) -> str:
    """An accuracy in per cent, other numbers with four significant digits, a word for no number."""
    if value is None:
        return "undefined"
    if isinstance(value, str):
        return f"not finite ({value})"
    if not (is_share(name) and abs(value) < 1e6):
        return f"{value:.4g}"
    return f"{value if is_above_one(value) else 100 * value:.2f} %"  # the user's code may give per cent


def format_metric(name: str, value: float | str | None) -> str:
    """``validation AUC 0.9731``."""
    return f"{in_words(name)} {human_metric(name, value)}"


def beside_baseline(name: str, baseline: float | None, metrics: Mapping[str, object], initial: object = None) -> str:
    """Format what a metric is compared with: its `initial` value, and the majority-class or TSTR baselines."""
    known = {words: finite(metrics.get(metric)) for words, metric in baselines_of(name).items()}
    known = {"majority-class baseline": baseline} if name == "accuracy" else known
    known = {"before training": numbers(initial).get(name), **known}
    return ", ".join(f"{words} {human_metric(name, value)}" for words, value in known.items() if value is not None)


def sparkline(values: list[float], width: int) -> str:
    """`values` as at most `width` block characters, each for the mean of some values."""
    if not values:
        return ""
    count = min(width, len(values))
    edges = [index * len(values) // count for index in range(count + 1)]
    means = [sum(value / (end - begin) for value in values[begin:end]) for begin, end in pairwise(edges)]
    low, high = min(means), max(means)
    # Halved, because the difference of two finite numbers may overflow.
    span = high / 2 - low / 2
    levels = [0 if span <= 0 else int(7.999 * ((mean / 2 - low / 2) / span)) for mean in means]
    return "".join("▁▂▃▄▅▆▇█"[min(7, max(0, level))] for level in levels)


LONGEST_TEXT = 400

LEARNERS = {"knn": "nearest neighbours", "logistic": "logistic regression", "cnn": "a CNN"}
"""Classifiers that learn from generated samples, by their names in metrics."""


def graph_rows(facts: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the (label, value) lines that describe a gossip graph."""
    known = {"topology": part_in_words("gossip.topology", facts["topology"])} if "topology" in facts else {}
    return list({**facts, **known}.items())


def spread(values: Sequence[float]) -> str:
    low, middle, high = min(values), median(values), max(values)
    if low == high:
        return f"{low:,.0f}"
    return f"{low:,.0f} to {high:,.0f} (median {middle:,.6g})"


def clip_text(text: str) -> str:
    return text if len(text) <= LONGEST_TEXT else text[:LONGEST_TEXT] + " …"


def without_warnings(message: str, warnings: Iterable[str]) -> str:
    """Return the message of a result without the warnings that it repeats, for a place that shows them too."""
    parts = f"; {message}"
    for warning in warnings:
        parts = parts.replace(f"; {warning}", "")
    return parts.removeprefix("; ")


def plain_value(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


WITHOUT_SPLIT = {"consensus_distance": "consensus distance", "finite": "fraction of finite samples"}
"""The names of the metrics that are not measured on held-out samples."""


def metric_words(name: str) -> str:
    """Name a metric with its split, such as "test accuracy"."""
    metric = MetricName.of(name)
    return WITHOUT_SPLIT.get(name) or f"{metric.split} {in_words(metric.base)}"


def meaning(name: str) -> str:
    """Explain a TSTR metric, whose name is an abbreviation. Return "" for any other metric."""
    metric = MetricName.of(name)
    tested = re.fullmatch(r"tstr_(\w+?)(_worst_class)?_accuracy", metric.measure)
    if not tested:
        return ""
    worst = ", in the worst class" if tested[2] else ""
    return f"{LEARNERS.get(tested[1], tested[1])} trained on generated samples and tested on real ones{worst}"
