"""The hash of the settings as versions up to 0.4.0 stored it, in run folders and in the names of a study's runs.

Nothing here may change. A new setting gets an entry in `fedgen.migrations.history` instead.
"""

import hashlib
import json
from collections.abc import Collection, Mapping
from copy import deepcopy

from fedgen.basics.json_types import Table
from fedgen.files.keys import ABSENT, drop, get, put
from fedgen.migrations.conditions import may_return_probabilities
from fedgen.migrations.keys import RENAMED_KEYS
from fedgen.settings.choice import name_of
from fedgen.settings.idle import DEVICES
from fedgen.settings.predicates import Tables

LATER_OF_BACKDOORS: Mapping[str, tuple[object, ...]] = {
    "byzantine.attack.pattern": ("square",),
    "byzantine.attack.margin": (0,),
    "byzantine.attack.opacity": (0.2,),
    "byzantine.attack.trigger_steps": (20,),
    "byzantine.attack.lr": (None,),
    "byzantine.attack.epochs": (None,),
}
"""The keys of `LATER` that `backdoor` and its subclasses gained together. A custom attack may have stored some."""

LATER_OF_GANS: Mapping[str, tuple[object, ...]] = dict.fromkeys(("model.generator", "model.discriminator"), (None,))

LATER_OF_FEDSYN: Mapping[str, tuple[object, ...]] = {
    "training.method.generator_lr": (None,),
    "training.method.discriminator_lr": (None,),
    "training.method.discriminator_steps": (1,),
}
"""Such groups of keys for the model `gan` and the method `fedsyn`."""

LATER: Mapping[str, tuple[object, ...]] = {
    "federation.min_clients": (1,),
    "federation.selection": ({"name": "uniform"},),
    "federation.over_selection": (0.0,),
    "federation.staleness_exponent": (0.5,),
    **dict.fromkeys(("federation.buffer", "federation.concurrency", "federation.max_staleness"), (None,)),
    **dict.fromkeys(DEVICES, ({"name": "none"},)),
    **{f"virtual_time.{key}": (None,) for key in ("availability_period_s", "trace", "deadline_s", "tick_s")},
    "faults.dropout": (0.0,),
    "data.synthetic": ({"generator": None, "share": 0.5, "samples": 20_000},),
    "aggregation.scope": ("all",),
    "aggregation.unlearning_samples": (0,),
    "aggregation.unlearning_lr": (0.05,),
    "aggregation.legacy_arguments": (False,),
    "aggregation.legacy_pooling": (False,),
    "data.partition.in_file_order": (False,),
    "gossip.hops": (1,),
    "gossip.signatures": (None,),
    "training.method.commutative": (None,),
    "training.method.shared": (False,),
    "training.method.encoder": (None,),
    "training.method.replies": ("auto",),
    "model.objective.adjusted": (False,),
    **dict.fromkeys(("model.objective.penalty", "model.objective.guidance"), (0.0,)),
    "training.method.limit": (16.0,),
    "faults.newcomers": (None, ()),
    "model.label_smoothing": (0.0,),
    "model.class_weights": (None,),
    "model.output_kind": ("auto", "logits", "log_probabilities", "legacy"),
    "model.frozen_dropout": (None,),
    "model.frozen_dtype": ("float32",),
    "model.quantisation": (None,),
    "model.frozen_statistics": (True,),
    "model.aggregate_changes": (True,),
    "model.ignored_target": ("auto",),
    "training.batch_weight": (None,),
    "training.skip_unused": (True,),
    "training.drop_last": (False,),
    "training.deterministic": (True,),
    **dict.fromkeys(("model.aggregated_tensors", "model.local_tensors"), ((), [])),
    "federation.server_optimizer.nesterov": (False,),
    "federation.server_optimizer.weight_decay": (0.0,),
    "federation.server_optimizer.schedule": (None,),
    "model.save_trained_only": (True, False),
    **dict.fromkeys(("training.fit", "training.compute_loss", "data.collate", "data.label"), (None,)),
    **dict.fromkeys(("training.server", "training.personalise"), (None,)),
    "training.send_weights": (True,),
    "training.compression": ({"name": "none"},),
    "gossip.consensus_step": (0.2,),
    "training.micro_batch_size": (None,),
    "training.checkpoint_activations": (False,),
    "training.gpu_budget_mb": (1024,),
    "model.train_new": (True, False),
    "model.keep_head": (False,),
    "model.trained.legacy": (False,),
    "model.trained.target_modules": (None,),
    "model.trained.freeze_a": (False,),
    "model.trained.grouped": (False,),
    "data.dataset.text_pair": (None,),
    "data.dataset.messages": (None,),
    "data.dataset.legacy": (False,),
    "privacy.release": ({"name": "none"},),
    "privacy.unit": ("participant",),
    "privacy.epsilon": (None,),
    "privacy.delta": (1e-5,),
    "privacy.clip": (1.0,),
    "privacy.sums": (None,),
    "privacy": ({"noise": "system"},),
    "data.augment": ((), []),
    "data.split_seed": (None,),
    "data.augment_dataset": (True,),
    "data.seed_loading": (True, False),
    "virtual_time.trace_start_s": ("auto",),
    "data.standardise_images": ("channel",),
    "data.dataset.keep": ((),),
    "data.dataset.decimal": (None,),
    "data.dataset.schema": (None,),
    "data.dataset.empty": (
        ("", "?", "na", "n/a", "nan", "null"),
        (
            *("", "?", "na", "n/a", "nan", "null", "#n/a", "#na", "<na>", "n.a.", "k.a.", "nat", ".", "\\n"),
            *("#null!", "#div/0!", "#value!"),
        ),
    ),
    "data.dataset.reading": (2, 3, 4, 5, 6),
    "data.dataset.read_once": (False,),
    "data.dataset.join_classes": ("name",),
    "data.dataset.revision": (None,),
    "data.dataset.same": ({},),
    "data.dataset.every_row": (False,),
    "data.partition.reading": (2,),
    "gossip.topology.edges": ((),),
    "gossip.topology.format": ("auto", "edges"),
    "gossip.topology.directed": (False,),
    "gossip.topology.match_names": (True, False),
    "byzantine.attack.boost_model": (False, True),
    "byzantine.attack.full_search": (False, True),
    "byzantine.stop": (None,),
    "byzantine.every": (1,),
    "byzantine.per_cohort": (None,),
    "byzantine.attack.words": (None,),
    "byzantine.attack.raw": (False,),
    "data.encoder": (None,),
    "training.method.judged_size": (32, 0),
    **LATER_OF_BACKDOORS,
    **LATER_OF_GANS,
    **LATER_OF_FEDSYN,
}
"""Keys that older runs were stored without, and the values with which they leave the identity unchanged."""

LATER_OF_RULES = {
    ("auto", "version", 1),
    ("foolsgold", "columns", 1_000_000),
    ("foolsgold", "history", False),
    ("ggeur", "client_effects", False),
    ("history", "group", 2),
    ("history", "earlier_form", True),
    ("history", "tolerance", 1.5),
    ("rare_inputs", "compare_classes", False),
    ("variance_correction", "norms_by_name", False),
    ("variance_correction", "norms_by_name", True),
    ("voices", "radius", 1.0),
    ("voices", "rescale", False),
    ("voices", "spare_aligned", False),
}
"""The same as (name, parameter, value) for rules and wrappers, among which a key may have several meanings."""

READINGS = {"corpus": 3, "encoded": 6, "images": 3, "table": 5, "text": 3, "tokenised": 3}
"""The default `reading` in 0.4.0. It was 5 for a custom data set, and 2 for the others."""

NORMS_BY_NAME = "aggregation.wrappers.variance_correction.norms_by_name"


def settings_hashed_as_default(tables: Tables) -> dict[str, object]:
    """Return {path: value} of the settings that the hash takes for their default, although the result may differ.

    >>> settings_hashed_as_default({"byzantine": {"attack": {"boost_model": True, "full_search": False}}})
    {'byzantine.attack.boost_model': True}
    """
    dataset = get(tables, "data.dataset.name", "")
    defaults = {
        "data.dataset.reading": READINGS.get(dataset, 5 if ":" in dataset else 2),
        "data.dataset.empty": LATER["data.dataset.empty"][-1],
    }
    without_effect = {"model.save_trained_only", "faults.newcomers"}
    if not may_return_probabilities(tables):
        without_effect.add("model.output_kind")
    confused = {}
    for path, values in LATER.items():
        if len(values) == 1 or path in without_effect:
            continue
        value = get(tables, path, ABSENT)
        value = tuple(value) if isinstance(value, list) else value
        if value in values and value != defaults.get(path, values[0]):
            confused[path] = value
    if any(get(wrapper, "norms_by_name") is False for wrapper in get(tables, "aggregation.wrappers", ())):
        confused[NORMS_BY_NAME] = False
    return confused


def hashed_settings(tables: Tables, keep: Collection[str] = ()) -> Table:
    """Return the settings that are hashed, and those at the paths to `keep`. `tables` is the dump of an experiment."""
    settings = deepcopy({name: table for name, table in tables.items() if name not in ("runtime", "tracking")})
    for path in ("experiment.name", "experiment.label", "federation.rounds", "privacy.epsilon_budget"):
        settings = drop(settings, path)
    if settings["data"]["split_seed"] == settings["experiment"]["seed"]:
        settings["data"]["split_seed"] = None
    if ":" in str(name_of(settings["model"]["loss"])):  # which gets the raw outputs, whatever they mean
        settings = drop(settings, "model.output_kind")
    aggregation = settings["aggregation"]
    for part in (aggregation["rule"], *aggregation["wrappers"], *settings["training"]["wrappers"]):
        for name, key, value in LATER_OF_RULES:
            is_kept = f"aggregation.wrappers.{name}.{key}" in keep
            if part["name"] == name and part.get(key, ABSENT) == value and not is_kept:
                del part[key]
    kept = set(keep)
    for group in (LATER_OF_BACKDOORS, LATER_OF_GANS, LATER_OF_FEDSYN):
        if any(get(settings, path, ABSENT) is ABSENT for path in group):  # they belong to another component
            kept.update(group)
    for path, values in LATER.items():
        if get(settings, path, ABSENT) in values and path not in kept:
            settings = drop(settings, path)
    return settings


def digest(settings: Table) -> str:
    """Return the SHA-256 of `hashed_settings`, in which renamed keys have their first names."""
    for old, new in RENAMED_KEYS.items():
        if (value := get(settings, new, ABSENT)) is not ABSENT:
            settings = put(drop(settings, new), old, value)
    wrappers = [dict(wrapper) for wrapper in settings["aggregation"]["wrappers"]]
    for wrapper in wrappers:
        if "earlier_form" in wrapper:  # `history`, or a subclass
            wrapper.setdefault("strict", wrapper.pop("earlier_form"))
    text = json.dumps(put(settings, "aggregation.wrappers", wrappers), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()
