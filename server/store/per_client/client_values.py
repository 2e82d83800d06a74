"""Reads what the rule has logged about single clients: its own vectors, its weights and its exclusions."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError, suggest
from fedgen.server.store.file_names import PARTITION
from fedgen.server.store.logs import each_event
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.predicates import is_gossip

WEIGHT, EXCLUDED = "weight", "excluded"

MIXED = "mixed_"
"""The prefix of a vector whose values are those of buckets or other mixtures, and not those of single clients."""


@dataclass(frozen=True)
class ClientValues:
    """One vector of the rule: {round: (clients[n], their values[n])}, for the rounds that have it."""

    by_round: dict[int, tuple[NDArray[np.int64], NDArray[np.float64]]] = field(default_factory=dict)

    def matrix(self, rounds: list[int], clients: int) -> NDArray[np.float64]:
        """Return [rounds, clients], with NaN where a client has no value."""
        matrix = np.full((len(rounds), clients), np.nan)
        for row, round in zip(matrix, rounds, strict=True):
            if round in self.by_round:
                senders, values = self.by_round[round]
                row[senders] = values
        return matrix


def read_client_values(folder: Path) -> dict[str, ClientValues]:
    """Return all vectors in a run's log by their names. One that describes only mixtures of clients has no rounds."""
    found: dict[str, ClientValues] = {}
    for event in each_event(folder, "aggregated"):
        clients = np.array(event["clients"], np.int64)
        for name, values in _vectors_in(event):
            vector = found.setdefault(name.removeprefix(MIXED), ClientValues())
            if not name.startswith(MIXED):
                vector.by_round[event["round"]] = clients, values
    return found


def _vectors_in(event: Table) -> Iterator[tuple[str, NDArray[np.float64]]]:
    """Yield the vectors of one aggregation. Its coefficients give the weights and exclusions that it does not name."""
    vectors = {
        name: np.array(values, np.float64)
        for name, values in event.items()
        if name not in ("clients", "names") and isinstance(values, list) and len(values) == len(event["clients"])
    }
    if (coefficients := vectors.pop("coefficients", None)) is not None:
        vectors = {WEIGHT: coefficients, EXCLUDED: (coefficients == 0).astype(np.float64)} | vectors
    yield from vectors.items()


def by_client(run: StoredRun, name: str) -> NDArray[np.float64]:
    """Do the work of `Result.by_client`."""
    found = read_client_values(run.folder)
    if name in found:
        clients = len(run.contents(PARTITION).get("counts", ())) or run.setting("data", "clients")
        return found[name].matrix([record.round for record in run.records], clients)
    if any(f"honest_{name}" in record.aggregation for record in run.records) or is_gossip(run.config):
        advice = "gossip, private runs and runs with sites log only the means of a rule's vectors, in `history`"
    else:
        advice = suggest(name, found) if found else "its rule reports nothing about single clients"
    raise SettingError(f"{run.folder} has no values of {name!r} by client; {advice}")
