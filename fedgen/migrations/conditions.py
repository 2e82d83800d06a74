"""The conditions under which an entry of `fedgen.migrations.history` or a correction concerns a stored run.

Each takes the tables of an experiment, which may lack any key if an earlier version has stored them.
"""

from pathlib import PurePath

from fedgen.basics.published_names import GAN_METHODS, is_pretrained
from fedgen.files.keys import get
from fedgen.settings.label_kinds import has_threshold
from fedgen.settings.predicates import (
    WITH_LOGITS,
    Tables,
    dataset_before_encoding,
    has_defence,
    has_pretrained_model,
    is_gossip,
    is_part_of_banking77,
    loss_name,
    may_standardise_inputs,
    reads_table,
    uses_spsa,
)
from fedgen.settings.stored_parts import read_parts

WITHOUT_IMAGES = ("adult", "banking77", "encoded", "features", "office_caltech10", "table", "text")
"""Data sets whose samples are vectors."""

TOKENISED = ("chat", "corpus", "tokenised")
"""Data sets whose samples are the tokens of texts."""

DATA_SUFFIXES = (".csv", ".tsv", ".txt", ".json", ".jsonl", ".xlsx", ".parquet")
"""The usual suffixes of the files of tables and texts."""

SORTED_ON_LOADING = ("adult", "cifar10", "fashion_mnist", "mnist", "usps")
"""Data sets whose reader sorts the samples."""


def _is_custom(tables: Tables, component: str) -> bool:
    return ":" in get(tables, f"{component}.name", "")


def always(tables: Tables) -> bool:
    return True


def compresses_gossip(tables: Tables) -> bool:
    return is_gossip(tables) and get(tables, "training.compression.name", "none") != "none"


def may_have_pretrained_convolutions(tables: Tables) -> bool:
    return has_pretrained_model(tables) and get(tables, "data.dataset.name") not in TOKENISED


def has_builtin_gan(tables: Tables) -> bool:
    return bool(get(tables, "model.name") == "gan")


def may_choose_interval(tables: Tables) -> bool:
    return get(tables, "training.method.name") in GAN_METHODS or get(tables, "federation.evaluate_every") == "auto"


def may_centre_head(tables: Tables) -> bool:
    return uses_spsa(tables) and has_pretrained_model(tables)


def has_custom_model(tables: Tables) -> bool:
    return _is_custom(tables, "model")


def may_bring_outputs(tables: Tables) -> bool:
    return has_custom_model(tables) or has_pretrained_model(tables)


def may_have_object_defaults(tables: Tables) -> bool:
    """Return whether the result would depend on `model.legacy_object` if the model were one of transformers."""
    reads_texts = get(tables, "data.dataset.name") in TOKENISED
    scores_tokens = get(tables, "model.loss") == "token_cross_entropy"
    has_lora_for_own_loss = bool(get(tables, "training.compute_loss")) and get(tables, "model.trained.name") == "lora"
    return has_custom_model(tables) and (reads_texts or scores_tokens or has_lora_for_own_loss)


def has_custom_dataset(tables: Tables) -> bool:
    return _is_custom(tables, "data.dataset")


def encodes_own_data(tables: Tables) -> bool:
    """Return whether the encoded data set is one of the user's tables, texts or Python data, or from the Hub."""
    name = str(dataset_before_encoding(tables).get("name"))
    return name in ("table", "text", "hub", *TOKENISED) or ":" in name or is_pretrained(name)


def has_test_folder(tables: Tables) -> bool:
    dataset = dataset_before_encoding(tables)
    return dataset.get("name") == "images" and isinstance(dataset.get("test"), str)


def encodes_objects_table_or_test_folder(tables: Tables) -> bool:
    name = str(dataset_before_encoding(tables).get("name"))
    return ":" in name or name == "table" or has_test_folder(tables)


def chooses_categories(tables: Tables) -> bool:
    """Return whether a table names columns as features, or takes its categories from `model.weights`."""
    dataset = dataset_before_encoding(tables)
    names_columns = bool(dataset.get("categorical") or dataset.get("keep"))
    return dataset.get("name") == "table" and (names_columns or has_start_weights(tables))


def may_read_parquet(tables: Tables) -> bool:
    """Return whether a table or texts may come from Parquet files, which can declare their classes."""
    dataset = dataset_before_encoding(tables)
    paths = str([dataset.get(key) for key in ("path", "train", "test")]).lower()
    has_files = dataset.get("name") in ("table", "text", "tokenised")
    return has_files and (".parquet" in paths or ".pq" in paths or may_list_client_files(tables))


def chooses_categories_or_may_read_parquet(tables: Tables) -> bool:
    return chooses_categories(tables) or may_read_parquet(tables)


def trains_on_own_texts(tables: Tables) -> bool:
    """Return whether a data set of texts trains on other files than Banking77's, whose test file is then wrong."""
    return not is_part_of_banking77(dataset_before_encoding(tables).get("train", "banking77/train.csv"))


def trains_on_other_conversations(tables: Tables) -> bool:
    """Return whether the data set "chat" has another `train` than the default, to which test.jsonl belongs."""
    return bool(get(tables, "data.dataset.train", "train.jsonl") != "train.jsonl")


def may_list_client_files(tables: Tables) -> bool:
    """Return whether the training files of a table or of texts may be several: a list, a folder or a pattern."""
    dataset = dataset_before_encoding(tables)
    paths = dataset.get("path", dataset.get("train"))
    if not isinstance(paths, str):
        return paths is not None
    is_file = paths.lower().removesuffix(".gz").endswith(DATA_SUFFIXES) or paths.startswith("object:")
    return not is_file or any(sign in paths for sign in "*?[")


def partitions_by_column(tables: Tables) -> bool:
    return bool(get(tables, "data.partition.by"))


def may_have_regression_loss(tables: Tables) -> bool:
    return bool(get(tables, "model.loss", "cross_entropy") != "cross_entropy")


def _lists_shards(tables: Tables) -> bool:
    """Return whether the partition is the file that a run has written, which determines the order of its samples."""
    path = PurePath(str(get(tables, "data.partition.path", "")))
    return get(tables, "data.partition.name") == "file" and path.name == "shards.json.gz"


def lists_sorted_samples(tables: Tables) -> bool:
    """Return whether index lists, other than a run's shards, divide a data set whose reader sorts the samples."""
    has_lists = get(tables, "data.partition.name") in ("file", "indices") and not _lists_shards(tables)
    return has_lists and dataset_before_encoding(tables).get("name") in SORTED_ON_LOADING


def may_count_sorted_samples(tables: Tables) -> bool:
    """Like `lists_sorted_samples`, but also count a user's partition, and a user's subclass of such a reader.

    A subclass, unlike an imported data set, has no `reading`.
    """
    built_in = read_parts()["types"]
    dataset = dataset_before_encoding(tables)
    name = dataset.get("name", "digits")
    may_sort = name in SORTED_ON_LOADING or (name not in built_in["dataset"] and "reading" not in dataset)
    partition = get(tables, "data.partition.name", "iid")
    may_count = partition in ("file", "indices") or partition not in built_in["partition"]
    return may_sort and may_count and not _lists_shards(tables)


def has_custom_optimizer(tables: Tables) -> bool:
    return _is_custom(tables, "training.optimizer")


def has_custom_loss(tables: Tables) -> bool:
    return bool(get(tables, "training.compute_loss")) or ":" in get(tables, "model.loss", "")


def has_custom_rule_or_attack(tables: Tables) -> bool:
    return _is_custom(tables, "aggregation.rule") or _is_custom(tables, "byzantine.attack")


def may_return_probabilities(tables: Tables) -> bool:
    return get(tables, "model.name") not in WITH_LOGITS and not has_pretrained_model(tables)


def may_have_frozen_layers(tables: Tables) -> bool:
    return has_custom_model(tables) or get(tables, "model.trained.name", "all") != "all"


def may_have_hidden_layers(tables: Tables) -> bool:
    return bool(get(tables, "model.name") != "logistic" or get(tables, "model.trained.name", "all") != "all")


def may_have_named_norms(tables: Tables) -> bool:
    """Return whether the model may have normalised layers outside an `nn.Sequential`."""
    return get(tables, "model.name") not in ("cnn", "lenet", "logistic", "mlp")


def pools_robustly(tables: Tables) -> bool:
    """Return whether a robust rule may limit the class statistics of GGEUR, a subclass of it, or a GAN."""
    has_ggeur = any(get(wrapper, "pooling") for wrapper in get(tables, "training.wrappers", ()))
    is_generative = get(tables, "training.method.classifiers") is not None
    return has_defence(tables) and (has_ggeur or is_generative)


def merges_models(tables: Tables) -> bool:
    return is_gossip(tables) and not uses_spsa(tables)


def has_start_weights(tables: Tables) -> bool:
    return bool(get(tables, "model.weights"))


def decides_scaling_of_weights(tables: Tables) -> bool:
    """Return whether a run from `model.weights` has a value for the scaling that does not ask for theirs."""
    values = [get(tables, f"data.{key}", False) for key in ("standardise", "standardise_targets")]
    return has_start_weights(tables) and any(value in (False, True, "auto") for value in values)


def may_scale_table_or_by_quartiles(tables: Tables) -> bool:
    may_scale_table = reads_table(tables) and may_standardise_inputs(tables)
    return (may_scale_table and get(tables, "data.standardise") is not False) or has_threshold(loss_name(tables))


def may_scale_shaped_inputs_robustly(tables: Tables) -> bool:
    return has_threshold(loss_name(tables)) and get(tables, "data.dataset.name") not in WITHOUT_IMAGES


def selects_by_size(tables: Tables) -> bool:
    return bool(get(tables, "federation.selection.name") == "by_size")


def boosts_in_gossip(tables: Tables) -> bool:
    return is_gossip(tables) and get(tables, "byzantine.attack.boost") != 1


def optimises_attack(tables: Tables) -> bool:
    return bool(get(tables, "byzantine.attack.optimize"))


def leaves_z_unset(tables: Tables) -> bool:
    return get(tables, "byzantine.attack.z") is None and not optimises_attack(tables)


def leaves_radius_unset(tables: Tables) -> bool:
    return get(tables, "byzantine.attack.radius") is None


def deals_domains_evenly(tables: Tables) -> bool:
    return get(tables, "data.partition.beta") is None


def standardises_images(tables: Tables) -> bool:
    return get(tables, "data.standardise") is True and get(tables, "data.dataset.name") not in WITHOUT_IMAGES


def augments_in_custom_loop(tables: Tables) -> bool:
    return bool(get(tables, "training.fit") and get(tables, "data.augment"))


def lists_edges(tables: Tables) -> bool:
    return bool(get(tables, "gossip.topology.edges"))


def chooses_interval_with_local_tests(tables: Tables) -> bool:
    return get(tables, "federation.evaluate_every") == "auto" and bool(get(tables, "data.client_test"))


def has_trace(tables: Tables) -> bool:
    return bool(get(tables, "virtual_time.trace"))


def has_auto_lr(tables: Tables) -> bool:
    return bool(get(tables, "training.optimizer.lr") == "auto")


def may_measure_rate_of_adapters(tables: Tables) -> bool:
    """Return whether SPSA chooses the learning rate, and may train LoRA or shifts in a Hugging Face model."""
    has_adapters = has_pretrained_model(tables) and get(tables, "model.trained.name") in ("lora", "shifts")
    return uses_spsa(tables) and has_auto_lr(tables) and (has_adapters or has_custom_model(tables))
