"""What the card of a model with differential privacy may say about its run. Whatever is not listed here is left out.

The lists lack what depends on the clients' samples without noise: hashes, sample counts, the state of the run, the
settings that fedgen resolves from the data, such as `training.block`, and the seed.
"""

from collections.abc import Container, Mapping
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.custom.objects import REFERENCE
from fedgen.evaluation.metric_names import MetricName
from fedgen.settings.sections import ModelSection

DESCRIPTION = ("name", "method", "mode", "participants", "rounds", "planned_rounds", "auto_rule")
"""The keys of a card's "training", besides its settings."""

SETTINGS = {
    "experiment": "name label",
    "data": "clients validation client_test standardise standardise_targets augment",
    "model": "name loss label_smoothing class_weights metrics trained frozen_dtype quantisation init",
    "training": "method wrappers fit evaluate personalise server compute_loss optimizer keep_optimizer schedule "
    "compression proximal clip_norm epochs steps batch_size micro_batch_size precision",
    "federation": "mode rounds cohort selection server_optimizer finetune_steps",
    "gossip": "topology mixing self_weight protocol clock",
    "aggregation": "rule wrappers f weights scope",
    "privacy": "release noise unit epsilon delta clip sums",
    "byzantine": "attack clients",
}
"""Table -> its keys. The parameters of the model are published too."""

NOTICE_OF_SEED = (
    'The noise came from the seed (privacy.noise = "repeatable") and protects nobody, so `privacy` describes only a '
    "simulation; do not publish this folder where the training data may not be published."
)


def public_origin(card: Mapping[str, Any], splits: tuple[str, ...] = ()) -> Table:
    """Return the publishable "data" and "training" of a card, and another "notice" if its noise protects nobody.

    The samples of these `splits` belong to no client.
    """
    data = _only(card["data"], ["dataset", *splits]) | {"sha256": None}
    public: Table = _without_hashes({"data": data, "training": _public_training(card["training"])})
    return public | {"notice": NOTICE_OF_SEED} if card["privacy"].get("noise") == "repeatable" else public


def _public_training(training: Mapping[str, Any]) -> Table:
    tables = training["experiment"]
    settings = {name: _only(tables[name], keys.split()) for name, keys in SETTINGS.items()}
    settings["model"] |= _only(tables["model"], tables["model"].keys() - ModelSection.model_fields.keys())
    settings["data"] |= {key: _only(tables["data"][key], ["name"]) for key in ("dataset", "partition")}
    return {**_only(training, DESCRIPTION), "experiment": settings}


def public_metrics(metrics: Mapping[str, Any], splits: tuple[str, ...]) -> Table:
    """Return the metrics that were measured on these splits as a whole, which must belong to no client."""

    def is_public(name: MetricName) -> bool:
        return name.split in splits and not name.statistic.startswith("client") and not name.measure.startswith("own_")

    return {name: value for name, value in metrics.items() if is_public(MetricName.of(name))}


def _only(table: Mapping[str, Any], keys: Container[str]) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key in keys}


def _without_hashes(value: Any) -> Any:
    """Cut the hash off every reference to a Python object, as it covers data and variables."""
    if isinstance(value, Mapping):
        return {key: _without_hashes(each) for key, each in value.items()}
    if isinstance(value, list):
        return [*map(_without_hashes, value)]
    return REFERENCE.sub(lambda found: found[0].rpartition("-")[0], value) if isinstance(value, str) else value
