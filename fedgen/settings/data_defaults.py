"""Defaults that follow from the data set or from index lists: the clients, the partition and the metrics."""

from __future__ import annotations

from collections.abc import Mapping

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.objects import lookup
from fedgen.files.folders import data_folder
from fedgen.files.iterables import STREAM_LIMIT_MB, limiting_streams
from fedgen.settings.choice import Choice, PartKind, name_of
from fedgen.settings.label_kinds import WITH_KIND, is_regression_loss


def with_data_defaults(tables: Mapping[str, object]) -> Table:
    """Return the tables with the defaults that follow from their data."""
    return _with_regression_defaults(_with_client_defaults(tables))


def _with_client_defaults(tables: Mapping[str, object]) -> Table:
    """Return the tables with one client for each data set of a client, unless they set the clients and partition.

    `clients = 1` pools them. Samples that only `training.compute_loss` understands are partitioned IID by default,
    unless they have labels.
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
            defaults |= {"clients": clients, "partition": "iid" if data.get("clients") == 1 < clients else "natural"}
    return {**tables, "data": {**defaults, **data}}


def _with_regression_defaults(tables: Mapping[str, object]) -> Table:
    """Return the tables with a metric and a partition for labels that are numbers, unless they name others."""
    data, model = tables.get("data"), tables.get("model", {})
    model = {"name": model} if isinstance(model, str) else model
    lacks_partition = isinstance(data, Mapping) and "partition" not in data
    lacks_metrics = isinstance(model, Mapping) and "metrics" not in model
    filled = dict(tables)
    if not (lacks_partition or lacks_metrics) or (dataset := _dataset_of_numbers(tables)) is None:
        return filled
    if isinstance(data, Mapping):
        filled["data"] = {"partition": "natural" if dataset.params.get("client") else "iid", **data}
    if isinstance(model, Mapping) and not _value(tables, "training", "compute_loss"):
        filled["model"] = {"metrics": ("r_squared",), **model}
    return filled


def _dataset_of_numbers(tables: Mapping[str, object]) -> Choice | None:
    """Return the data set, if it is one of tables or texts whose labels are read as numbers."""
    dataset = _value(tables, "data", "dataset")
    name = name_of(dataset)
    if not isinstance(name, str) or name not in (*WITH_KIND, "encoded"):
        return None
    with suppress_unless_bug():  # validation and loading report what is wrong, with its setting
        choice = PartKind("dataset").complete(Choice.model_validate(dataset))
        source = registry.build("dataset", choice.name, choice.params)
        if is_regression_loss(name_of(_value(tables, "model", "loss"))):
            source = source.for_regression()
        if source.has_numeric_targets(data_folder(_value(tables, "runtime", "data_dir"))):
            return choice
    return None


def count_index_lists(partition: object) -> int:
    """Return the number of clients of a partition that was given as index lists in Python, or else 0."""
    lists = partition.get("lists") if isinstance(partition, Mapping) else None
    held = lookup(lists) if isinstance(lists, str) else None
    return len(held.value) if held and isinstance(held.value, dict) else 0


def _value(tables: Mapping[str, object], table: str, key: str) -> str | None:
    section = tables.get(table)
    return section.get(key) if isinstance(section, Mapping) else getattr(section, key, None)
