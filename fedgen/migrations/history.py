"""When each setting was added or got a new default. CONTRIBUTING.md has the recipe for a new entry."""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import cache

from fedgen.migrations import conditions
from fedgen.settings import predicates
from fedgen.settings.regression_defaults import FOR_REGRESSION, derives_rate, derives_schedule


@dataclass(frozen=True)
class SettingChange:
    """What a version changed about a setting.

    Attributes:
        setting: "TABLE.KEY", or "KIND.PARAMETER" of the built-in components that `of` names, and of their subclasses.
        before: The value that describes earlier runs.
        where: Whether the change makes a difference to an experiment.
    """

    version: str
    setting: str
    _: KW_ONLY
    of: tuple[str, ...] = ()
    before: object
    where: Callable[[predicates.Tables], bool] = conditions.always


@dataclass(frozen=True, kw_only=True)
class Since(SettingChange):
    """A new setting. Earlier runs behave like `before` if `where` holds, and otherwise like the default."""


@dataclass(frozen=True, kw_only=True)
class Historical(Since):
    """A new setting that only repeats earlier runs. `fedgen init`, `fedgen list` and the main reference omit it."""


@dataclass(frozen=True, kw_only=True)
class DefaultChanged(SettingChange):
    """A new default, which means the same as `before` unless `where` holds.

    `now` is the new default if other settings imply it, so that it is not that of the field.
    """

    now: object = None


USER_FUNCTION = "module:function"
"""In `of`: a data set that a user's function or class of samples gives."""

BACKDOORS = (
    "backdoor",
    "constrained_backdoor",
    "dba",
    "diluted_backdoor",
    "neuron_backdoor",
    "neurotoxin",
    "pgd_backdoor",
)
SEARCHING_ATTACKS = ("alie", "constrained_backdoor", "ipm", "veiled")
LABELLED_TEXTS = ("text", "tokenised")
CLASSWISE_MLP = {"name": "classwise_mlp", "hidden": [128, 128], "spectral": False}

FORMS_OF_MLP = ({"name": "mlp", "hidden": [256, 256], "spectral": True}, {"name": "mlp"})
"""A GAN's default networks were stored with or without their parameters."""

HISTORY: tuple[SettingChange, ...] = (
    # 0.2
    Historical("0.2", "data.standardise_images", before="pixel", where=conditions.standardises_images),
    Historical("0.2", "data.seed_loading", before=False, where=conditions.has_custom_dataset),
    Since("0.2", "model.output_kind", before="legacy", where=conditions.may_return_probabilities),
    Since("0.2", "model.frozen_statistics", before=False, where=conditions.may_have_frozen_layers),
    Since("0.2", "virtual_time.trace_start_s", before=0.0, where=conditions.has_trace),
    Since("0.2", "aggregation.scope", before="update", where=predicates.has_defence),
    Since("0.2", "attack.raw", of=BACKDOORS, before=True),
    Historical("0.2", "dataset.legacy", of=("chat",), before=True),
    Historical("0.2", "model.keep_head", of=("hub", "transformers"), before=True),
    Historical("0.2", "model.train_new", of=("transformers",), before=False),
    Since("0.2", "rule.radius", of=("voices",), before=1.0),
    Since("0.2", "rule.rescale", of=("voices",), before=False),
    Since("0.2", "rule.spare_aligned", of=("voices",), before=False),
    Since("0.2", "rule_wrapper.group", of=("history",), before=2),
    Since("0.2", "rule_wrapper.tolerance", of=("history",), before=1.5),
    Historical("0.2", "subset.legacy", of=("biases", "lora"), before=True),
    Historical("0.2", "subset.grouped", of=("lora",), before=True, where=predicates.has_pretrained_model),
    Since("0.2", "topology.format", of=("file",), before="edges"),
    Since("0.2", "topology.directed", of=("file",), before=True, where=conditions.lists_edges),
    # 0.3
    Since("0.3", "model.ignored_target", before="none", where=conditions.has_custom_loss),
    Historical("0.3", "model.aggregate_changes", before=False, where=conditions.has_custom_model),
    Since("0.3", "rule.history", of=("foolsgold",), before=False),
    # 0.4
    Historical("0.4", "attack.full_search", of=SEARCHING_ATTACKS, before=True, where=conditions.optimises_attack),
    Since("0.4", "method.judged_size", of=("fedsyn", "servergen"), before=0, where=conditions.has_builtin_gan),
    DefaultChanged("0.4", "method.eps", of=("spsa",), before=0.001),
    Historical("0.4", "partition.in_file_order", of=("domains",), before=True, where=conditions.deals_domains_evenly),
    Historical("0.4", "rule_wrapper.compare_classes", of=("rare_inputs",), before=False),
    Historical("0.4", "topology.match_names", of=("file",), before=False),
    Since("0.4", "wrapper.client_effects", of=("ggeur",), before=False),
    DefaultChanged("0.4", "wrapper.penalty", of=("ggeur",), before=0.03),
    # 0.5
    Since("0.5", "model.head", before="legacy", where=predicates.may_use_custom_head),
    Since("0.5", "training.evaluate", before=None),
    DefaultChanged("0.5", "federation.cohort", before=0.1, where=predicates.trains_all_by_default),
    DefaultChanged("0.5", "gossip.consensus_step", before=0.2, where=conditions.compresses_gossip),
    DefaultChanged("0.5", "aggregation.f", before=0, where=predicates.derives_f),
    Since("0.5", "attack.formula", of=("alie",), before=True, where=conditions.leaves_z_unset),
    Since("0.5", "attack.classes", of=("label_flip",), before=None),
    Since("0.5", "attack.bound", of=("min_sum",), before="paper"),
    Since("0.5", "attack.median_radius", of=("neurotoxin",), before=True, where=conditions.leaves_radius_unset),
    Since("0.5", "method.half_life", of=("exact_diffusion",), before=0),
    DefaultChanged("0.5", "optimizer.lr", of=("sgd",), before=0.1, now="auto", where=predicates.uses_spsa),
    # 0.6
    Historical("0.6", "data.legacy_order", before=True, where=conditions.may_count_sorted_samples),
    Since("0.6", "gossip.evaluate_mean_model", before=False),
    DefaultChanged("0.6", "dataset.reading", of=LABELLED_TEXTS, before=3),
    Since("0.6", "method.measure_lr", of=("spsa",), before=False, where=conditions.has_auto_lr),
    # 0.7
    Historical("0.7", "model.legacy_object", before=True, where=conditions.may_have_object_defaults),
    Since("0.7", "training.auto_optimizer", before=None),
    DefaultChanged("0.7", "training.auto_optimizer", before=None, now=True, where=conditions.has_custom_model),
    Since("0.7", "training.auto_schedule", before=None),
    DefaultChanged(
        "0.7", "training.auto_schedule", before=None, now=True, where=conditions.may_measure_rate_of_adapters
    ),
    Since("0.7", "federation.earlier_rounds", before=None),
    DefaultChanged(
        "0.7", "dataset.test", of=("chat",), before="test.jsonl", where=conditions.trains_on_other_conversations
    ),
    DefaultChanged(
        "0.7",
        "dataset.test",
        of=("corpus", *LABELLED_TEXTS),
        before=predicates.BANKING77_TEST,
        where=conditions.trains_on_own_texts,
    ),
    Since("0.7", "dataset.kind", of=LABELLED_TEXTS, before="classes", where=conditions.may_have_regression_loss),
    Since("0.7", "method.one_sided", of=("spsa",), before=False),
    Historical(
        "0.7", "method.limit_adapters", of=("spsa",), before=True, where=conditions.may_measure_rate_of_adapters
    ),
    Since("0.7", "partition.by", of=("dirichlet", "shards"), before=""),
    # 0.8
    Historical(
        "0.8",
        "dataset.splits_by_name",
        of=("chat", "corpus", "table", *LABELLED_TEXTS),
        before=False,
        where=conditions.may_list_client_files,
    ),
    DefaultChanged("0.8", "dataset.kind", of=("table",), before="classes", where=conditions.may_have_regression_loss),
    DefaultChanged("0.8", "dataset.test", of=("table",), before=0.2, where=conditions.may_list_client_files),
    Historical("0.8", "partition.by_value", of=("shards",), before=False, where=conditions.partitions_by_column),
    # 0.9
    Historical("0.9", "dataset.reading", of=("chat",), before=2, where=conditions.may_list_client_files),
    Historical("0.9", "dataset.reading", of=("hub",), before=2, where=conditions.may_bring_outputs),
    DefaultChanged("0.9", "dataset.reading", of=("corpus",), before=3, where=conditions.may_list_client_files),
    DefaultChanged("0.9", "dataset.reading", of=("encoded",), before=6, where=conditions.encodes_own_data),
    DefaultChanged("0.9", "dataset.reading", of=("table", USER_FUNCTION), before=5),
    DefaultChanged("0.9", "dataset.reading", of=LABELLED_TEXTS, before=4, where=conditions.trains_on_own_texts),
    Since("0.10", "gan_networks.blur", of=("gaussian_residual",), before=0.0),
    DefaultChanged("0.10", "dataset.reading", of=("table", USER_FUNCTION), before=6),
    DefaultChanged("0.10", "dataset.reading", of=("images",), before=3, where=conditions.has_test_folder),
    DefaultChanged(
        "0.10", "dataset.reading", of=("encoded",), before=7, where=conditions.encodes_objects_table_or_test_folder
    ),
    DefaultChanged("0.10", "gossip.seed_agreement", before=False, where=conditions.merges_models),
    DefaultChanged("0.10", "data.standardise", before=False, where=predicates.may_standardise_inputs),
    Since("0.10", "data.standardise_targets", before=False),
    DefaultChanged("0.10", "data.standardise_targets", before=False, where=predicates.may_standardise_targets),
    DefaultChanged("0.10", "data.split_seed", before=None, now="auto", where=conditions.has_start_weights),
    DefaultChanged("0.10", "aggregation.weights", before=None, now="importance", where=conditions.selects_by_size),
    DefaultChanged("0.10", "training.auto_optimizer", before=None, now="name", where=conditions.has_custom_model),
    DefaultChanged(
        "0.10", "training.auto_optimizer", before=None, now="name_and_rate", where=conditions.has_custom_model
    ),
    DefaultChanged(
        "0.10", "training.auto_schedule", before=None, now="name", where=conditions.may_measure_rate_of_adapters
    ),
    Since("0.10", "dataset.encoding", of=("chat", "corpus", "table", *LABELLED_TEXTS), before=None),
    Since("0.10", "byzantine.acts_on", before="model"),
    # 0.11
    Historical("0.11", "model.weights_reading", before=0, where=conditions.decides_scaling_of_weights),
    DefaultChanged("0.11", "dataset.reading", of=LABELLED_TEXTS, before=5, where=conditions.may_read_parquet),
    DefaultChanged(
        "0.11", "dataset.reading", of=("table",), before=7, where=conditions.chooses_categories_or_may_read_parquet
    ),
    DefaultChanged(
        "0.11", "dataset.reading", of=("encoded",), before=8, where=conditions.chooses_categories_or_may_read_parquet
    ),
    DefaultChanged("0.11", "training.auto_optimizer", before=None, now=FOR_REGRESSION, where=derives_rate),
    DefaultChanged("0.11", "training.auto_schedule", before=None, now=FOR_REGRESSION, where=derives_schedule),
    # 0.12
    DefaultChanged("0.12", "wrapper.start", of=("ggeur",), before="ridge", where=conditions.may_have_hidden_layers),
    DefaultChanged("0.12", "model.output", of=("gan",), before="unit", where=predicates.reads_table),
    DefaultChanged("0.12", "federation.evaluate_every", before=1, now="auto", where=conditions.may_choose_interval),
    Since("0.12", "model.centred_head", before=False, where=conditions.may_centre_head),
    Since("0.12", "data.measure_targets", before=False, where=predicates.may_scale_declared_targets),
    Historical("0.12", "data.scaling_reading", before=0, where=conditions.may_scale_table_or_by_quartiles),
    # 0.13
    Historical("0.13", "data.split_reading", before=0, where=predicates.has_unpublished_data),
    Historical("0.13", "data.outlier_reading", before=0, where=conditions.may_scale_shaped_inputs_robustly),
    Since("0.13", "method.replay", of=("fedsyn",), before=0.0),
    DefaultChanged("0.13", "method.replay", of=("fedsyn",), before=0.0, where=predicates.may_replay),
    *(DefaultChanged("0.13", "model.networks", of=("gan",), before=form, now=CLASSWISE_MLP) for form in FORMS_OF_MLP),
    # The defaults that go with these networks. A `where` would give other experiments with these values the identity
    # of `before`.
    DefaultChanged("0.13", "model.latent", of=("gan",), before=64, now=16),
    DefaultChanged("0.13", "training.steps", before=None, now=12),
    DefaultChanged("0.13", "optimizer.lr", of=("adam",), before=1e-3, now=3e-3),
    DefaultChanged("0.13", "optimizer.beta1", of=("adam",), before=0.5, now=0.0),
    DefaultChanged("0.13", "optimizer.beta2", of=("adam",), before=0.9, now=0.99),
)
"""All changes, oldest first."""


@cache
def changes_of(owner: str, name: str = "") -> Mapping[str, list[SettingChange]]:
    """Return {key: its changes} for a table of the experiment, or for the component `name` of a kind.

    >>> [change.version for change in changes_of("dataset", "text")["reading"]]
    ['0.6', '0.9', '0.11']
    """
    changes: dict[str, list[SettingChange]] = {}
    for change in HISTORY:
        own_owner, _, key = change.setting.partition(".")
        if own_owner == owner and name in (change.of or ("",)):
            changes.setdefault(key, []).append(change)
    return changes


def is_historical(key: str, owner: str, name: str = "") -> bool:
    """Return whether a key of a table, or a parameter of a component, only repeats earlier runs."""
    is_reading = key == "reading" and owner in ("dataset", "partition")
    return is_reading or any(isinstance(change, Historical) for change in changes_of(owner, name).get(key, ()))
