"""Names the metrics of an app, so that each series has one source, and finds its held-out accuracy and loss.

A metric keeps the app's name, with the prefix `train_` in training replies. If both the server and the clients report a
name, the later source gets the prefix `server_` or `client_`. For the aliases, the server's metric comes before the
clients', and test before validation. An accuracy above 1 is in per cent, and is recorded as a fraction.
"""

import re
from collections.abc import Callable, Iterable, Mapping

from fedgen.plugins.flower.messages import WEIGHTS, train_metric
from fedgen.server.formatting import is_share, round_name

Key = tuple[str, str]
"""(source, the app's name of a metric). The source is "server", "train", or another type of message."""

ALIASES = {"accuracy": {"acc", "accuracy"}, "loss": {"loss"}}
"""The metrics that tables and stress tests look for -> the words that apps have for them."""

VALIDATION = {"val", "valid", "validation", "dev"}
NEUTRAL = {
    *("test", "eval", "evaluate", "evaluation", "query", "holdout", "clean", "main", "task", "top1", "model"),
    *("server", "global", "central", "centralized", "centralised", "cen", "client", "clients", "local"),
    *("federated", "fed", "distributed", "avg", "average", "mean", "weighted", "agg", "aggregated", "overall"),
    *("pct", "percent", "score", "set"),
}
"""The other words that the name of a held-out metric may have. One such as "train" or "backdoor" rules it out."""


def rank_as(alias: str, key: Key) -> tuple[bool, bool, bool] | None:
    """Return the place of a metric among the candidates for an alias, or None if it measures something else.

    >>> rank_as("accuracy", ("server", "testAcc")) < rank_as("accuracy", ("server", "val_acc"))
    True
    >>> rank_as("accuracy", ("server", "train_acc")), rank_as("accuracy", ("evaluate", "top5_accuracy"))
    (None, None)
    """
    source = key[0]
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", " ".join(key)).lower()
    words = set(re.findall(r"[^\W_]+", re.sub(r"top.1", "top1", spaced)))
    if not words & ALIASES[alias] or words - ALIASES[alias] - VALIDATION - NEUTRAL:
        return None
    return source != "server", bool(words & VALIDATION), "test" not in words


class MetricSeries:
    """The series of a run. A metric keeps the name that it gets first, and an alias keeps its first source.

    Args:
        note: note(text, about=name) logs a note about a series.
    """

    def __init__(self, note: Callable[..., None]) -> None:
        self._note = note
        self._names: dict[Key, str] = {}
        self._aliases: dict[str, Key] = {}
        self._in_percent: dict[Key, bool] = {}

    def name(self, measured: Mapping[Key, float], initial: Mapping[Key, float], round: int) -> dict[str, float | None]:
        """Name a round's metrics for metrics.jsonl, with accuracies as fractions.

        initial: The server's metrics of the initial model, which show their names and units before any round has them.
        """
        seen = [key for key in {**initial, **measured} if not key[1].endswith(WEIGHTS)]
        self._add_names(sorted(seen, key=lambda key: (key[0] != "server", key[0] == "train")))
        new = self._add_aliases(seen)
        for key in seen:
            if is_share(self._names[key]) or self._aliases.get("accuracy") == key:
                self._see_unit(key, max(initial.get(key, 0.0), measured.get(key, 0.0)), round)
        for alias in new:
            self._note(self._describe(alias), about=alias)
        named = {name: key for key, name in self._names.items()} | self._aliases
        return {
            name: measured[key] / 100 if self._in_percent.get(key) and is_share(name) else measured[key]
            for name, key in named.items()
            if key in measured
        }

    def _add_names(self, keys: Iterable[Key]) -> None:
        for source, metric in (key for key in keys if key not in self._names):
            name = train_metric(metric) if source == "train" else metric
            prefix = "client" if source in ("train", "evaluate", "query") else source.rpartition(".")[2]
            if name == "accuracy" and rank_as(name, (source, metric)) is None:  # it is not the run's accuracy
                name = f"{prefix}_{name}"
            while name in self._names.values() or name in self._aliases:
                name = f"{prefix}_{name}"
            self._names[source, metric] = name

    def _add_aliases(self, keys: Iterable[Key]) -> list[str]:
        """Choose the sources that are missing, and return the aliases that need a note."""
        new = []
        for alias in (alias for alias in ALIASES if alias not in self._aliases):
            own = [key for key, name in self._names.items() if name == alias]
            ranked = sorted((rank, key) for key in keys if (rank := rank_as(alias, key)) is not None)
            if chosen := own or [key for _, key in ranked]:
                self._aliases[alias] = chosen[0]
                new += [alias] if alias == "accuracy" or not own else []
        return new

    def _see_unit(self, key: Key, value: float, round: int) -> None:
        is_percent = 1.001 < value <= 100.001
        if is_percent and not self._in_percent.get(key):
            late = f"; its values before {round_name(round)} are 100 times too large" if key in self._in_percent else ""
            name = "accuracy" if self._aliases.get("accuracy") == key else self._names[key]
            text = f"the app's {key[1]!r} is in per cent, and {name} records it as a fraction{late}"
            self._note(text, about=f"unit of {name}")
        self._in_percent[key] = is_percent or self._in_percent.get(key, False)

    def _describe(self, alias: str) -> str:
        source, metric = self._aliases[alias]
        where = "the ServerApp's evaluation" if source == "server" else f"the clients' replies to {source} messages"
        return f"{alias} is the app's {metric!r}, from {where}"
