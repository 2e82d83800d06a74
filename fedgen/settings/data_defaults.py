"""Defaults of [data] that follow from the data set or from index lists: the number of clients, and the partition."""

from __future__ import annotations

from collections.abc import Mapping

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.objects import lookup
from fedgen.files.folders import data_folder
from fedgen.files.iterables import STREAM_LIMIT_MB, limiting_streams
from fedgen.settings.choice import Choice, PartKind


def with_data_defaults(tables: Mapping[str, object]) -> Table:
    """Return the tables with one client for each data set of a client, unless they set the clients and partition.

    Samples that only `training.compute_loss` understands are partitioned IID by default, unless they have labels.
    """
    data = tables.get("data")
    if isinstance(data, Mapping) and (list_count := count_index_lists(data.get("partition"))):
        return {**tables, "data": {"clients": list_count, **data}}
    if not isinstance(data, Mapping) or "dataset" not in data or {"clients", "partition"} <= data.keys():
        return dict(tables)
    defaults: Table = {}
    with suppress_unless_bug():  # validation and loading report what is wrong, with its setting
        choice = PartKind("dataset").complete(Choice.model_validate(data["dataset"]))
        source = registry.build("dataset", choice.name, choice.params)
        is_custom = source.has_custom_samples and _value(tables, "training", "compute_loss")
        if is_custom and not data.get("label"):
            defaults["partition"] = "iid"
        count = source.count_custom_clients if is_custom else source.count_clients
        with limiting_streams(int(_value(tables, "runtime", "stream_limit_mb") or STREAM_LIMIT_MB)):
            clients = count(data_folder(_value(tables, "runtime", "data_dir")))
        if clients:
            defaults |= {"clients": clients, "partition": "natural"}
    return {**tables, "data": {**defaults, **data}}


def count_index_lists(partition: object) -> int:
    """Return the number of clients of a partition that was given as index lists in Python, or else 0."""
    lists = partition.get("lists") if isinstance(partition, Mapping) else None
    held = lookup(lists) if isinstance(lists, str) else None
    return len(held.value) if held and isinstance(held.value, dict) else 0


def _value(tables: Mapping[str, object], table: str, key: str) -> str | None:
    section = tables.get(table)
    return section.get(key) if isinstance(section, Mapping) else getattr(section, key, None)
