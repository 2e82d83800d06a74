"""Questions about the tables of an experiment on which defaults and notes depend. Any key may be missing."""

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from fedgen.basics.published_names import is_pretrained
from fedgen.files.keys import get
from fedgen.settings.label_kinds import is_regression_loss
from fedgen.settings.stored_parts import read_parts

Tables = Mapping[str, Any]

PUBLISHED = ("adult", "banking77", "cifar10", "digits", "fashion_mnist", "mnist", "office_caltech10", "usps")
"""The built-in data sets."""

BANKING77_TEST = "banking77/test.csv"
"""The test file that belongs to the default `train` of the data sets `corpus`, `text` and `tokenised`."""

WITH_LOGITS = ("cnn", "gan", "gpt", "lenet", "logistic", "minilm", "mlp", "resnet")
"""Models whose outputs mean the same whether or not a trial checks them."""

WITH_KNOWN_HEAD = WITH_LOGITS
"""Models whose head every version has found. A model that a user has registered is not among them."""

DENSE_MODELS = ("logistic", "mlp")
"""Models that begin with a linear layer."""

FEW_CLIENTS = 14
"""The largest number of clients of which a tenth rounds to one."""

MERGES = ("delta_sum", "variance_correction")
"""Rule wrappers that are no defence."""


def is_gossip(tables: Tables) -> bool:
    return bool(get(tables, "federation.mode") == "gossip")


def has_pretrained_model(tables: Tables) -> bool:
    name = get(tables, "model.name", "")
    return name == "transformers" or is_pretrained(name)


def has_known_head(tables: Tables) -> bool:
    return get(tables, "model.name", "mlp") in WITH_KNOWN_HEAD or has_pretrained_model(tables)


def uses_custom_head(tables: Tables) -> bool:
    """Return whether the last layer of a user's module, registered or not, decides what is trained or sent."""
    has_subset = get(tables, "model.trained.name", "all") not in ("all", "names")
    return not has_known_head(tables) and (has_subset or get(tables, "training.method.name") == "fedrep")


def may_use_custom_head(tables: Tables) -> bool:
    """Like `uses_custom_head`, but also count a user's method, which may be a subclass of FedRep."""
    is_builtin_method = get(tables, "training.method.name", "sgd") in read_parts()["types"]["method"]
    return uses_custom_head(tables) or not (is_builtin_method or has_known_head(tables))


def dataset_before_encoding(tables: Tables) -> Tables:
    dataset = get(tables, "data.dataset", {})
    if get(dataset, "name") == "encoded":
        dataset = get(dataset, "dataset", "mnist")
    return dataset if isinstance(dataset, Mapping) else {"name": dataset}


def is_part_of_banking77(train: object) -> bool:
    return isinstance(train, str) and PurePath(train).parent.name == "banking77"


def has_unpublished_data(tables: Tables) -> bool:
    """Return whether the samples are not those of a built-in data set, whose splits never change."""
    dataset = dataset_before_encoding(tables)
    name = dataset.get("name", "digits")
    if name in ("corpus", "text", "tokenised"):
        return "train" in dataset and not is_part_of_banking77(dataset["train"])
    return name not in PUBLISHED


def has_defence(tables: Tables) -> bool:
    wrappers = get(tables, "aggregation.wrappers", ())
    is_mean = get(tables, "aggregation.rule.name", "mean") == "mean"
    return not is_mean or any(get(wrapper, "name") not in MERGES for wrapper in wrappers)


RULES_CHOOSING_F = ("auto", "learned_weights")
"""The rules whose default f is just under a quarter of the cohort, whatever attackers are declared."""


def reads_table(tables: Tables) -> bool:
    """Return whether the data set is a table, or a subclass of its reader."""
    dataset = get(tables, "data.dataset", {})
    return get(dataset, "name") in ("table", "adult") or {"categorical", "every_row"} <= set(dataset)


def _has_builtin_network(tables: Tables) -> bool:
    """Return whether the model is one of fedgen's. A GAN counts if its own networks can give standardised samples."""
    model = get(tables, "model", {})
    if model.get("name", "mlp") != "gan":
        return model.get("name", "mlp") in WITH_LOGITS
    is_custom = model.get("generator") or model.get("discriminator") or ":" in get(model, "networks.name", "")
    is_linear = model.get("output") == "linear" or (model.get("output") == "auto" and reads_table(tables))
    return is_linear and not is_custom


def has_remote_samples(tables: Tables) -> bool:
    return get(tables, "data.dataset.name") in ("sites", "app")


def may_standardise_inputs(tables: Tables) -> bool:
    """Return whether the default of `data.standardise` may have an effect. Embeddings with a `norm` are scaled."""
    has_ggeur = any(get(wrapper, "pooling") for wrapper in get(tables, "training.wrappers", ()))
    has_raw_embeddings = has_ggeur and get(tables, "data.dataset.norm") in (None, "none")
    is_unscaled = (reads_table(tables) or has_raw_embeddings) and _has_builtin_network(tables)
    return (is_unscaled or bool(get(tables, "model.weights"))) and not has_remote_samples(tables)


def loss_name(tables: Tables) -> object:
    return get(tables, "model.loss.name") or get(tables, "model.loss", "cross_entropy")


def may_standardise_targets(tables: Tables) -> bool:
    """Return whether the default of `data.standardise_targets` may have an effect."""
    has_own_loss = loss_name(tables) != "cross_entropy" or get(tables, "training.compute_loss")
    is_unscaled = is_regression_loss(loss_name(tables)) and _has_builtin_network(tables)
    return (is_unscaled or bool(has_own_loss and get(tables, "model.weights"))) and not has_remote_samples(tables)


def may_scale_declared_targets(tables: Tables) -> bool:
    """Return whether a schema may declare the range of targets that the model scales."""
    is_asked = get(tables, "data.standardise_targets") == "model"
    return bool(get(tables, "data.dataset.schema")) and (may_standardise_targets(tables) or is_asked)


def derives_f(tables: Tables) -> bool:
    """Return whether an unset f follows the declared attackers.

    The `RULES_CHOOSING_F` have their own unless peers merge models, and the cohorts of a Flower app are unknown.
    """
    merges_models = is_gossip(tables) and not uses_spsa(tables)
    chooses_f = get(tables, "aggregation.rule.name") in RULES_CHOOSING_F and not merges_models
    is_app = get(tables, "data.dataset.name") == "app"
    return bool(get(tables, "byzantine.clients")) and has_defence(tables) and not (chooses_f or is_app)


def uses_spsa(tables: Tables) -> bool:
    """Return whether the method is SPSA, or a subclass of it."""
    return get(tables, "training.method.eps_schedule") is not None or get(tables, "training.method.name") == "spsa"


def has_privacy(tables: Tables) -> bool:
    """Return whether anything adds the noise of differential privacy."""
    owners = [get(tables, "privacy"), get(tables, "training.method"), *get(tables, "training.wrappers", ())]
    has_epsilon = any(get(owner, "epsilon") is not None for owner in owners)
    release = get(tables, "privacy.release")
    return has_epsilon or (release if isinstance(release, str) else get(release, "name", "none")) != "none"


def may_replay(tables: Tables) -> bool:
    """Return whether `replay = "auto"` of FedSyn may be more than 0. The networks and the data then decide."""
    if has_privacy(tables) or get(tables, "privacy.sums") == "secure":
        return False
    has_statistics = get(tables, "model.networks.name") == "gaussian_residual" and not get(tables, "model.generator")
    return not has_statistics and get(tables, "training.method.sync") != "discriminator"


def trains_all_by_default(tables: Tables) -> bool:
    """Return whether the default cohort has all clients, because a tenth would be one.

    With privacy, sampling amplifies the guarantee. With a buffer, the cohort is only the default concurrency. A
    fixed number of attackers per cohort also presumes sampling.
    """
    if get(tables, "data.clients", 0) > FEW_CLIENTS or get(tables, "byzantine.per_cohort"):
        return False
    return not (is_gossip(tables) or get(tables, "federation.buffer") or has_privacy(tables))
