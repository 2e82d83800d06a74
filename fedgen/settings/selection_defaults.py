"""The weights of updates that follow from the selection of clients."""

from collections.abc import Mapping

from fedgen.basics.json_types import Table
from fedgen.settings.choice import name_of, traits_of


def with_importance_weights(tables: Table) -> Table:
    """Return the tables with importance weights if clients are selected by size, which would otherwise count twice.

    >>> with_importance_weights({"federation": {"selection": "by_size"}})["aggregation"]
    {'weights': 'importance'}
    """
    federation, training, privacy = (_keys_of(tables.get(name)) for name in ("federation", "training", "privacy"))
    aggregation = tables.get("aggregation", {})
    if name_of(federation.get("selection")) != "by_size" or not isinstance(aggregation, Mapping):
        return tables
    traits = traits_of(training.get("method"))
    has_equal_weights = federation.get("mode") == "gossip" or privacy.get("epsilon") is not None
    if has_equal_weights or "weights" in aggregation or (traits and traits.remembers_all_clients):
        return tables
    return {**tables, "aggregation": {**aggregation, "weights": "importance"}}


def _keys_of(table: object) -> Mapping[str, object]:
    return table if isinstance(table, Mapping) else getattr(table, "__dict__", {})
