"""Display names of settings and components, for tables, plots and reports."""

import re
from collections.abc import Mapping
from types import MappingProxyType

from fedgen.settings.stored_parts import declared

OWN_F = "the rule's own f"
"""What messages call the bound on Byzantine updates that a custom rule has in place of `aggregation.f`."""

SYMBOLS = {
    "alpha": "α", "beta": "β", "beta1": "β1", "beta2": "β2", "delta": "δ", "epsilon": "ε", "eps": "ε", "tau": "τ",
    "lr": "learning rate",
}  # fmt: skip
"""Parameters of any part."""

SETTINGS = {
    "aggregation.weights": "weights of updates",
    "aggregation.wrappers": "rule wrappers",
    "byzantine.clients": "Byzantine clients",
    "byzantine.start": "first attacked round",
    "byzantine.stop": "last attacked round",
    "byzantine.every": "rounds between attacks",
    "byzantine.per_cohort": "attackers per cohort",
    "data.client_test": "local test fraction",
    "data.clients": "clients",
    "data.dataset": "data set",
    "data.partition.alpha": "Dirichlet α",
    "data.partition.beta": "Dirichlet β",
    "data.partition.classes.per_client": "classes per client",
    "data.partition.few.per_class": "samples per class",
    "data.partition.quantity.alpha": "α",
    "data.partition.shards.per_client": "shards per client",
    "faults.late": "late messages",
    "faults.loss": "lost messages",
    "federation.finetune_steps": "fine-tuning steps",
    "federation.over_selection": "over-selection",
    "federation.server_optimizer": "server optimiser",
    "federation.server_optimizer.lr": "server learning rate",
    "federation.server_optimizer.momentum": "server momentum",
    "federation.server_optimizer.schedule": "server learning rate schedule",
    "federation.server_optimizer.weight_decay": "server weight decay",
    "gossip.self_weight": "self-weight",
    "gossip.mixing": "mixing weights",
    "model.hidden": "hidden layers",
    "model.trained": "trained parameters",
    "privacy.clip": "clipping norm",
    "training.clip_norm": "gradient clipping norm",
    "training.epochs": "local epochs",
    "training.optimizer": "optimiser",
    "training.proximal": "FedProx μ",
    "training.schedule": "learning rate schedule",
    "training.steps": "local steps",
    "training.wrappers": "method wrappers",
}
"""Display names by dotted key, which includes the component if that matters. The default is the end of the key."""

METHOD = "training.method"
DECIDING = ("federation.mode", "federation.server_optimizer", "training.proximal")
"""Settings that local SGD has its names from."""

BY_SERVER = {"adagrad": "FedAdagrad", "adam": "FedAdam", "yogi": "FedYogi"}

KINDS = {
    "aggregation.rule": "rule",
    "aggregation.wrappers": "rule_wrapper",
    "byzantine.attack": "attack",
    "data.dataset": "dataset",
    "data.feature_skew": "feature_skew",
    "data.partition": "partition",
    "federation.selection": "selection",
    "federation.server_optimizer": "server_optimizer",
    "gossip.topology": "topology",
    "model": "model",
    "model.loss": "loss",
    "model.metrics": "metric",
    "model.trained": "subset",
    "privacy.release": "release",
    "training.compression": "compression",
    METHOD: "method",
    "training.optimizer": "optimizer",
    "training.schedule": "schedule",
    "training.wrappers": "wrapper",
}
"""Setting -> the kind of the components that it names."""

PARTS: Mapping[str, Mapping[str, str]] = {
    **{key: declared("display_name", kind) for key, kind in KINDS.items()},
    "gossip.mixing": {"metropolis_hastings": "Metropolis-Hastings"},
    "gossip.protocol": {"push_pull": "push-pull"},
}
"""Setting -> the published names of its values, where they differ from the registered name with spaces."""

NONE: Mapping[str, str] = MappingProxyType({})

PART = re.compile(r"(?:[\w.]+:)?([^\W\d]\w*)")
PARAMETER = re.compile(r"(?<=\()\w+(?= )|(?<=, )\w+(?= )")


def setting_in_words(key: str, part: str, end: str) -> str:
    """Return the display name of a setting, which may be a parameter of `part`. The fallback is the key's `end`.

    >>> setting_in_words("data.partition.alpha", "dirichlet", "alpha"), setting_in_words("a.by_rank", "", "by_rank")
    ('Dirichlet α', 'by rank')
    """
    above, _, own = key.rpartition(".")
    known = SETTINGS.get(f"{above}.{part}.{own}") or SETTINGS.get(key)
    return known or " ".join(SYMBOLS.get(piece, piece.replace("_", " ")) for piece in end.split("."))


def method_in_words(name: str, config: Mapping[str, object], other_names: Mapping[str, str] = NONE) -> str:
    """Return the published name of a method, given the `DECIDING` settings in the nested tables `config`.

    >>> [method_in_words("sgd", {"federation": table}) for table in ({}, {"mode": "gossip"})]
    ['FedAvg', 'local SGD']
    >>> [method_in_words("sgd", {"federation": {"server_optimizer": {"name": name}}}) for name in ("sgd", "yogi")]
    ['FedAvg', 'FedYogi']
    """
    federation, training = (_table(config.get(section)) for section in ("federation", "training"))
    server = federation.get("server_optimizer")
    parameters = _table(server)
    text = part_in_words(METHOD, name, other_names)
    if name != "sgd" or name in other_names:
        return text
    if federation.get("mode") == "gossip":
        return "local SGD"
    if federation.get("buffer"):
        return "FedBuff"
    if training.get("proximal"):
        return "FedProx"
    return "FedAvgM" if parameters.get("momentum") else BY_SERVER.get(str(parameters.get("name", server)), text)


def _table(value: object) -> Mapping[str, object]:
    return value if isinstance(value, Mapping) else {}


def part_in_words(key: str, name: str, other_names: Mapping[str, str] = NONE) -> str:
    """Return the display name of a component. Values of other settings stay unchanged.

    >>> part_in_words("aggregation.rule", "multi_krum (select 3)"), part_in_words("byzantine.attack", "mine:slow_drift")
    ('Multi-Krum (select 3)', 'slow drift')
    """
    if key not in PARTS:
        return name
    names = {**PARTS[key], **other_names}
    pieces = [(PART.match(piece), piece) for piece in name.split(" + ")]
    return " + ".join(
        (other_names.get(part[0]) or names.get(part[1], part[1].replace("_", " "))) + _parameters(piece[part.end() :])
        if part
        else piece
        for part, piece in pieces
    )


def _parameters(words: str) -> str:
    """`` (beta2 0.9)`` -> `` (β2 0.9)``."""
    return PARAMETER.sub(lambda found: SYMBOLS.get(found[0], found[0].replace("_", " ")), words)
