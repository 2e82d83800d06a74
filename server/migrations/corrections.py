"""The faults that were corrected without a setting, and the warnings about stored runs that began with one.

A run records the names of all corrections when it begins. It therefore began with each fault that it does not name.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from fedgen.basics.json_types import Table
from fedgen.basics.notes import Topic, WarningNote
from fedgen.errors import SettingError
from fedgen.files.categories import natural_order
from fedgen.files.folders import data_folder, expand_pattern, locate
from fedgen.files.keys import get
from fedgen.files.split_names import NamedSplits
from fedgen.files.table import are_numbers
from fedgen.files.toml_json import load_toml
from fedgen.migrations.conditions import (
    lists_edges,
    lists_sorted_samples,
    may_list_client_files,
    trains_on_own_texts,
)
from fedgen.migrations.retired import RETIRED, RetiredSwitch, retired_in_use
from fedgen.server.store.file_names import CLIENT_TESTS, COLUMNS, PARTITION, PREPARATION
from fedgen.server.store.old_formats import has_merged_categories
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.store.stored_warnings import events_with
from fedgen.settings.choice import name_of
from fedgen.settings.label_kinds import WITH_KIND, has_threshold, is_regression_loss
from fedgen.settings.predicates import (
    BANKING77_TEST,
    DENSE_MODELS,
    dataset_before_encoding,
    has_privacy,
    is_gossip,
    loss_name,
    may_standardise_inputs,
    reads_table,
    uses_spsa,
)
from fedgen.settings.presets import SERVER_OPTIMIZER, only_adds_update

CORRECTED = "corrections"
"""In environment.json: the names of the corrections that the code had when the run began."""

FOUND_FAULTS = "found_faults"
"""In environment.json: the names of the corrections that concern the run, as a resume has found from its data."""

RETIRED_IN_USE = "retired_settings"
"""In environment.json: the retired switches that asked for an earlier behaviour, until a resume removed them."""


@dataclass(frozen=True)
class Correction:
    """A corrected fault that changed results.

    Attributes:
        name: What runs record. It never changes.
        fault: What was wrong, as a clause in the past tense.
        affects: Whether the fault could occur in a stored run, whose files may lack any later key.
        release: The first version with the correction, if that version did not yet record the names.
        is_kept: Whether a stored run continues with the fault, as the correction would give it other samples.
    """

    name: str
    fault: str
    affects: Callable[[StoredRun], object]
    release: tuple[int, int] | None = None
    is_kept: bool = False

    def is_missing_in(self, run: StoredRun) -> bool:
        """Return whether the run began before the correction."""
        if self.release is not None:
            return run.version < self.release
        return self.name not in run.environment.get(CORRECTED, ())


def _correction_of(switch: RetiredSwitch) -> Correction:
    """Return the correction for a run that began before a retired switch, or that asked for the earlier behaviour."""

    def affects(run: StoredRun) -> bool:
        in_use = {*retired_in_use(load_toml(run.config_text)), *run.environment.get(RETIRED_IN_USE, ())}
        has_earlier = run.version < switch.since or switch.path in in_use
        return has_earlier and bool(switch.tables_in(run.config)) and switch.where(run.config)

    return Correction(switch.key, switch.fault, affects)


def _has_personalised_attack(run: StoredRun) -> bool:
    is_personalised = get(run.config, "training.method.name") in ("ditto", "fedbn", "fedrep")
    return is_personalised and bool(get(run.config, "byzantine.clients"))


def _has_any(run: StoredRun, section: str, *keys: str) -> bool:
    """Return whether one of these settings is in use. A distribution that is not has the name "none"."""
    values = [get(run.config, f"{section}.{key}") for key in keys]
    return any(value and value != {"name": "none"} for value in values)


def _had_patch_on_pairs(run: StoredRun) -> bool:
    is_backdoor = _has_any(run, "byzantine", "attack.pattern")  # a parameter of all built-in backdoors
    return is_backdoor and _has_any(run, "data", "dataset.text_pair") and not _has_any(run, "byzantine", "attack.raw")


def _clips_more_than_updates(run: StoredRun) -> bool:
    is_client_level = get(run.config, "privacy.unit") != "sample" and _has_any(run, "privacy", "epsilon")
    has_further_parts = get(run.config, "training.method.name") in ("scaffold", "fedbn", "fedrep")
    return has_further_parts and (is_client_level or _has_any(run, "privacy", "release"))


def _has_failure_under_dp_sgd(run: StoredRun) -> bool:
    uses_dp_sgd = get(run.config, "privacy.unit") == "sample" and _has_any(run, "privacy", "epsilon")
    return uses_dp_sgd and any(record.clients.failed for record in run.records)


def _has_server_function_on_gpu(run: StoredRun) -> bool:
    return _has_any(run, "training", "server") and get(run.config, "training.device", "cpu") != "cpu"


def _unlearns_probabilities(run: StoredRun) -> bool:
    gives_probabilities = get(run.config, "model.output_kind") == "probabilities"
    return _has_any(run, "aggregation", "unlearning_samples") and gives_probabilities


def _has_own_loss_on_scaled_targets(run: StoredRun) -> bool:
    is_own = _has_any(run, "training", "fit", "personalise", "compute_loss") or ":" in str(loss_name(run.config))
    is_of_torch = is_regression_loss(loss_name(run.config)) and not _has_any(run, "training", "fit", "personalise")
    return _has_any(run, "data", "standardise_targets") and is_own and not is_of_torch and not uses_spsa(run.config)


def _may_lack_default_scaling(run: StoredRun) -> bool:
    tables = run.config
    is_declared = has_privacy(tables) and _has_any(run, "data", "dataset.schema")
    was_exempt = is_declared or get(tables, "privacy.sums") == "secure" or _has_any(run, "training", "compute_loss")
    is_unscaled = reads_table(tables) and may_standardise_inputs(tables) and not _has_any(run, "data", "standardise")
    return run.version >= (0, 10) and was_exempt and is_unscaled


def _has_other_scaling_than_weights(run: StoredRun) -> bool:
    """Return whether the run or export in `model.weights` is still there, and scaled otherwise than this run."""
    if not (weights := get(run.config, "model.weights")):
        return False
    try:
        start = locate(Path.cwd(), weights, "model.weights")
        earlier = read_object((start if start.is_dir() else start.parent) / PREPARATION)
    except SettingError, OSError:
        return False
    own = run.contents(PREPARATION)
    has_norm = get(run.config, "data.dataset.norm") not in (None, "none")  # whose factor each run computes itself
    has_same_inputs = get(earlier, "shape") == get(own, "shape") and not has_norm
    has_same_head = all(get(earlier, key) == get(own, key) for key in ("targets.kind", "targets.outputs"))
    return bool(
        (has_same_inputs and get(earlier, "scaling") != get(own, "scaling"))
        or (has_same_head and get(earlier, "targets.scaling") and not get(own, "targets.scaling"))
    )


def _uses_bfloat16(run: StoredRun) -> bool:
    return bool(get(run.config, "training.precision") == "bf16")


def _has_absent_peers(run: StoredRun) -> bool:
    has_devices = _has_any(run, "virtual_time", "availability", "trace", "deadline_s")
    return is_gossip(run.config) and (has_devices or _has_any(run, "faults", "churn", "newcomers"))


def _is_asynchronous(run: StoredRun) -> bool:
    return bool(get(run.config, "gossip.clock") == "events")


def _has_custom_graph(run: StoredRun) -> bool:
    return ":" in get(run.config, "gossip.topology.name", "")


def _may_delay_on_changing_graph(run: StoredRun) -> bool:
    always_changes = get(run.config, "gossip.topology.name") in ("epidemic", "one_peer_exponential")
    may_change = always_changes or _has_any(run, "gossip", "topology.redraw") or _has_custom_graph(run)
    return may_change and (_is_asynchronous(run) or _has_any(run, "faults", "late"))


def _has_silent_peers(run: StoredRun) -> bool:
    if _is_asynchronous(run) and any(record.clients.failed or record.clients.rejected for record in run.records):
        return True
    return is_gossip(run.config) and run.honest_rejected > 0


def _has_failure_in_private_gossip(run: StoredRun) -> bool:
    is_private_gossip = is_gossip(run.config) and _has_any(run, "privacy", "epsilon", "release")
    return is_private_gossip and any(record.clients.failed for record in run.records)


def _has_disturbed_diffusion(run: StoredRun) -> bool:
    is_custom_schedule = ":" in get(run.config, "training.schedule.name", "")
    may_rise = is_custom_schedule or _has_any(run, "training", "schedule.warmup")
    may_miss_rounds = _has_any(run, "faults", "dropout") or _has_absent_peers(run)
    return get(run.config, "training.method.name") == "exact_diffusion" and (may_rise or may_miss_rounds)


def _attacks_whole_models(run: StoredRun) -> bool:
    return is_gossip(run.config) and not (uses_spsa(run.config) or _has_any(run, "byzantine", "per_neighbour"))


def _may_name_nodes(run: StoredRun) -> bool:
    reads_file = get(run.config, "gossip.topology.name") == "file" and not lists_edges(run.config)
    return reads_file or _has_custom_graph(run)


def _may_match_trained_parameters(run: StoredRun) -> bool:
    patterns = get(run.config, "model.local_tensors", ())
    is_broad = any("*" in pattern and "running_" not in pattern for pattern in patterns)
    return is_broad and get(run.config, "training.method.name") == "sgd"


def _has_late_messages_at_other_speeds(run: StoredRun) -> bool:
    has_other_speeds = _has_any(run, "virtual_time", "step_s", "trace", "stragglers")
    return _is_asynchronous(run) and _has_any(run, "faults", "late") and has_other_speeds


def _infers_outputs_without_gradients(run: StoredRun) -> bool:
    infers_outputs = _has_any(run, "training", "compute_loss") and get(run.config, "model.output_kind") == "auto"
    if not (infers_outputs and uses_spsa(run.config)) or _has_any(run, "training", "evaluate"):
        return False
    # The default metric is left out if the function returns no outputs.
    metrics = get(run.config, "model.metrics")
    return "accuracy" in run.metrics if metrics == ["accuracy"] else bool(metrics)


def _takes_labels_for_tokens(run: StoredRun) -> bool:
    if not any(events_with(run.folder, b"is read only once, as its targets are tokens or masks")):
        return False
    return get(run.contents(PREPARATION), "targets.kind") in ("classes", "labels")


def _encodes_numbers_sorted_as_text(run: StoredRun) -> bool:
    inner = get(run.config, "data.dataset.dataset")
    if get(run.config, "data.dataset.name") != "encoded" or name_of(inner) not in ("text", "tokenised"):
        return False
    if get(run.config, "data.dataset.reading", 0) < 3 or (isinstance(inner, dict) and "reading" in inner):
        return False  # these settings determine the order already
    names = get(run.contents(PREPARATION), "targets.names", [])
    return are_numbers(names) and names != sorted(names, key=float)


def _skews_without_given_tests(run: StoredRun) -> bool:
    has_given_tests = get(run.environment, f"data.{CLIENT_TESTS}") and not _has_any(run, "data", "client_test")
    return bool(has_given_tests) and _has_any(run, "data", "feature_skew")


def _has_copies_in_drawn_test(run: StoredRun) -> bool:
    texts = (b"test samples also occur in the training set", b"test samples are held out at random")
    return all(events_with(run.folder, text) for text in texts)


def _keeps_frozen_dropout(run: StoredRun) -> bool:
    is_switched_off = get(run.config, "model.frozen_dropout") is False and ":" in get(run.config, "model.name", "")
    return is_switched_off and any(events_with(run.folder, b"it has running statistics"))


def _tests_own_texts_on_banking77(run: StoredRun) -> bool:
    """Return whether a corpus was tested on the default file, or an encoded data set, which stores no defaults."""
    inner = get(run.config, "data.dataset.dataset")
    if name_of(inner) in ("corpus", "text", "tokenised"):
        has_default_test = get(run.config, "data.dataset.dataset.test") is None
    else:  # other labelled texts were refused, as they lack Banking77's classes
        is_corpus = get(run.config, "data.dataset.name") == "corpus"
        has_default_test = is_corpus and get(run.config, "data.dataset.test") == BANKING77_TEST
    return has_default_test and trains_on_own_texts(run.config)


DEFAULT_TEST_TEXTS = Correction(
    "default_test_texts",
    "without data.dataset.test, the model was tested on the texts of Banking77",
    _tests_own_texts_on_banking77,
    is_kept=True,
)


def _has_regression_loss(run: StoredRun) -> bool:
    return is_regression_loss(name_of(get(run.config, "model.loss")))


def _learns_ranks_of_labels(run: StoredRun) -> bool:
    """Return whether a regression got the class indices of labels that are other numbers."""
    dataset = dataset_before_encoding(run.config)
    is_encoded = get(run.config, "data.dataset.name") == "encoded"
    if not _has_regression_loss(run) or dataset.get("schema"):
        return False
    if dataset.get("name") not in (WITH_KIND if is_encoded else ("table", "sites")):
        return False
    names = get(run.contents(PREPARATION), "targets.names", [])
    return are_numbers(names) and [*map(float, names)] != [*range(len(names))]


LABEL_RANKS = Correction(
    "label_ranks",
    "under a regression loss, the labels were read as classes, so that it learned and scored their ranks",
    _learns_ranks_of_labels,
    is_kept=True,
)


def _may_have_client_files(run: StoredRun) -> bool:
    name = dataset_before_encoding(run.config).get("name")
    return name in ("chat", "corpus", *WITH_KIND) and may_list_client_files(run.config)


def _trains_on_test_files(run: StoredRun) -> bool:
    """Return whether a client's file is named like the test file of another, or is the test file of the run."""
    dataset = dataset_before_encoding(run.config)
    paths = dataset.get("path", dataset.get("train"))
    if not _may_have_client_files(run) or isinstance(paths, dict):
        return False
    owners = run.contents(PARTITION).get("owners", [])
    test = dataset.get("test")
    if dataset["name"] == "table" and isinstance(test, str) and Path(test).suffix and Path(test).stem in owners:
        return True
    if isinstance(paths, str):
        folder = data_folder(get(run.config, "runtime.data_dir"))
        paths = [f"{owner}.csv" for owner in owners] or _list_files(folder, paths, test)
    splits = NamedSplits.of([*map(Path, paths)]) if paths else None
    return bool(splits and (splits.test or splits.unmatched))


def _scores_raw_outputs(run: StoredRun) -> bool:
    has_r_squared = "r_squared" in map(name_of, get(run.config, "model.metrics", ()))
    loss = str(name_of(get(run.config, "model.loss")))
    has_link = bool(re.search("NLLLoss|nll_loss|WithLogits|with_logits", loss))  # such as Poisson's logarithm
    return has_r_squared and has_link and dataset_before_encoding(run.config).get("name") in WITH_KIND


def _has_scaled_validation_at_sites(run: StoredRun) -> bool:
    has_validation = get(run.config, "runtime.sites") and get(run.environment, "data.validation")
    return bool(has_validation and get(run.contents(PREPARATION), "scaling"))


VALIDATION_AT_SITES = Correction(
    "validation_at_sites",
    "the server's validation samples were scaled by their own statistics, and not by those that the model expects",
    _has_scaled_validation_at_sites,
    is_kept=True,
)

RAW_R_SQUARED = Correction(
    "raw_r_squared",
    "the metric r_squared scored the model's outputs, which under its loss are no predictions",
    _scores_raw_outputs,
    is_kept=True,
)


def _names_misordered_clients(run: StoredRun) -> bool:
    """Return whether attackers were named by their numbers, which a new run gives to other clients of the table."""
    dataset = dataset_before_encoding(run.config)
    if dataset.get("name") != "table" or not isinstance(get(run.config, "byzantine.clients"), list):
        return False
    owners, paths = run.contents(PARTITION).get("owners", []), dataset.get("path")
    if isinstance(paths, list | dict):
        listed = [*paths] if isinstance(paths, dict) else [Path(path).stem for path in paths]
        return {*listed} == {*owners} and listed != owners
    return bool(owners != sorted(owners, key=natural_order))


def _has_class_of_missing_labels(run: StoredRun) -> bool:
    targets = run.contents(PREPARATION).get("targets", {})
    return "has_declared_order" in targets and "-1" in targets.get("names", ())


def _list_files(folder: Path, path: str, test: object) -> list[str]:
    """Return the files of a folder or a pattern, other than the `test` files; none if they have gone."""

    def list_all(name: str) -> set[Path]:
        try:
            found = [locate(folder, each, "data.dataset") for each in expand_pattern(folder, name, "") or [name]]
            return {file.resolve() for each in found for file in (each.glob("[!.]*") if each.is_dir() else [each])}
        except SettingError, OSError:
            return set()

    tests = test.values() if isinstance(test, dict) else test if isinstance(test, list) else [str(test)]
    return sorted(map(str, list_all(path).difference(*map(list_all, tests))))


def _found_in_data(name: str, fault: str) -> Correction:
    return Correction(name, fault, lambda run: name in run.environment.get(FOUND_FAULTS, ()))


RECORDS_BY_POSITION = _found_in_data(
    "records_by_position",
    "a tokenizer's records were read without regard to the names of their columns, so that the mask was not applied, "
    "and labels were not shifted",
)

TAGS_AS_TOKENS = _found_in_data(
    "tags_as_tokens", "an encoder got the head of a language model for tags, and its weights still need that head"
)

TEST_FILES_AS_CLIENTS = Correction(
    "test_files_as_clients",
    "test files among the clients' files were clients of their own, and were trained on",
    _trains_on_test_files,
    is_kept=True,
)


def _measured_spsa_rate(run: StoredRun) -> bool:
    return any(events_with(run.folder, b"SPSA's learning rate is at most"))


def _measured_rate_for_signs(run: StoredRun) -> bool:
    commutes = is_gossip(run.config) or _has_any(run, "training", "method.commutative")
    return get(run.config, "training.method.code") == "sign" and not commutes and _measured_spsa_rate(run)


def _measured_rate_before_normalising(run: StoredRun) -> bool:
    wrappers = get(run.config, "training.wrappers", ())
    return any(name_of(each) == "ggeur" and get(each, "normalise") for each in wrappers) and _measured_spsa_rate(run)


def _has_server_optimizer_in_gossip(run: StoredRun) -> bool:
    is_synchronous = is_gossip(run.config) and not _is_asynchronous(run)
    return is_synchronous and not only_adds_update(get(run.config, SERVER_OPTIMIZER, {}))


FIXED_TRANSFORMS = Correction(
    "fixed_transforms",
    "random transforms were drawn only once, as arrays of labels were taken for tokens",
    _takes_labels_for_tokens,
    is_kept=True,
)

ENCODED_LABEL_ORDER = Correction(
    "encoded_label_order",
    "the numbers that label the encoded texts were sorted as text, so that 10 came before 2",
    _encodes_numbers_sorted_as_text,
    is_kept=True,
)

HEAD_BEFORE_NORM = Correction(
    "head_before_norm",
    "a normalisation layer after the classifier was taken for the head",
    lambda run: False,  # only the module shows this, so the warning comes when it is built (`stored_head.py`)
    is_kept=True,
)


def _may_keep_optimizer_in_custom_loop(run: StoredRun) -> bool:
    optimizer = name_of(get(run.config, "training.optimizer"))
    has_state = optimizer != "sgd" or _has_any(run, "training", "optimizer.momentum")
    is_unused = any("training.optimizer" in warning.settings for warning in run.warnings)
    is_kept = _has_any(run, "training", "fit") and _has_any(run, "training", "keep_optimizer")
    return is_kept and has_state and not is_unused


def _merges_by_server_samples(run: StoredRun) -> bool:
    has_sites = get(run.config, "data.dataset.name") == "sites" and not _has_any(run, "model", "weights")
    return has_sites and has_merged_categories(run.contents(PREPARATION), run.contents(COLUMNS))


def _has_fused_adamw_in_reference(run: StoredRun) -> bool:
    is_fused = get(run.config, "training.device", "cpu") != "cpu" or get(run.config, "model.name") == "gan"
    training = get(run.config, "training.engine"), get(run.config, "training.optimizer.name")
    return bool(is_fused and training == ("reference", "adamw"))


def _has_narrow_column(run: StoredRun) -> bool:
    scaling = run.contents(PREPARATION).get("scaling")
    if not (scaling and reads_table(run.config) and get(run.config, "data.standardise") == "model"):
        return False
    is_narrow = any(abs(mean) > 1e5 * size for mean, size in zip(scaling["mean"], scaling["deviation"], strict=True))
    return is_narrow and get(run.config, "model.name") in DENSE_MODELS


def _scales_by_declared_range(run: StoredRun) -> bool:
    """Versions before 0.11 measured the targets, and their runs have true in place of "model"."""
    targets = [column for column in run.contents(COLUMNS).get("columns", ()) if column["role"] == "target"]
    has_range = any(column.get("declared") and "low" in column and "usual" not in column for column in targets)
    is_scaled = get(run.config, "data.standardise_targets") == "model"
    return has_range and is_scaled and not has_privacy(run.config)


CORRECTIONS: tuple[Correction, ...] = (
    Correction(
        "release_epsilon",
        "the epsilon of privacy.release could be too small",
        lambda run: get(run.config, "privacy.release.name") in ("central", "local"),
        release=(0, 2),
    ),
    Correction(
        "autocast",
        "transforms, augmentations and built-in losses could run in bfloat16",
        _uses_bfloat16,
        release=(0, 3),
    ),
    Correction(
        "server_function_on_gpu",
        "training.server could give other results on Ray with GPUs",
        _has_server_function_on_gpu,
        release=(0, 3),
    ),
    Correction(
        "unlearning_probabilities",
        "unlearning was wrong for a model that gives probabilities",
        _unlearns_probabilities,
        release=(0, 3),
    ),
    Correction(
        "dp_sgd_failures", "epsilon was too high after a client had failed", _has_failure_under_dp_sgd, release=(0, 4)
    ),
    Correction(
        "custom_bfloat16",
        "in bfloat16, a custom module could get another engine, and on a GPU another loss",
        lambda run: _uses_bfloat16(run) and ":" in get(run.config, "model.name", ""),
        release=(0, 4),
    ),
    Correction(
        "local_statistics",
        "clients were scored without their model.local_tensors, and early stopping and the best round followed the "
        "global model, where they now follow the clients' models",
        lambda run: get(run.config, "model.local_tensors"),
        release=(0, 4),
    ),
    Correction(
        "personalised_attack_rates",
        "an attack's success was measured on the global model instead of the personalised ones",
        _has_personalised_attack,
        release=(0, 4),
    ),
    Correction(
        "absent_peers",
        "absent peers counted in the metrics and the saved model, and returning ones could keep stale models",
        _has_absent_peers,
    ),
    Correction(
        "churn",
        "absences could last longer than faults.away, and absent clients took places in a server's cohort",
        lambda run: (
            _has_any(run, "faults", "churn") or (_has_any(run, "faults", "newcomers") and not is_gossip(run.config))
        ),
    ),
    Correction(
        "link_capacity",
        "asynchronous peers could send more than their bandwidth allows",
        lambda run: _is_asynchronous(run) and _has_any(run, "virtual_time", "uplink_mbps", "downlink_mbps", "trace"),
    ),
    Correction(
        "push_pull_order",
        "a pulled model could replace the newer one that its sender pushed in the same tick",
        lambda run: _is_asynchronous(run) and get(run.config, "gossip.protocol") == "push_pull",
    ),
    Correction(
        "delayed_messages", "peers ignored a delayed message if the graph had changed", _may_delay_on_changing_graph
    ),
    Correction(
        "silent_peers",
        "a peer kept a step that was not finite, and asynchronous peers waited for neighbours that had failed",
        _has_silent_peers,
    ),
    Correction(
        "exact_diffusion",
        "exact diffusion forgot the merge before a missed round, and a rising learning rate amplified its correction",
        _has_disturbed_diffusion,
    ),
    Correction(
        "compressed_controls",
        "SCAFFOLD's control variates kept the errors of compression",
        lambda run: get(run.config, "training.method.name") == "scaffold" and _has_any(run, "training", "compression"),
    ),
    Correction(
        "clipped_parts",
        "control variates or local layers used up the clipping norm of the update",
        _clips_more_than_updates,
    ),
    Correction(
        "node_order",
        "if a graph's nodes had names such as client_2 and client_10, they were sorted as text",
        _may_name_nodes,
    ),
    Correction(
        "fang_krum_in_gossip",
        "fang_krum sent a model near zero, which Krum never selected",
        lambda run: get(run.config, "byzantine.attack.name") == "fang_krum" and _attacks_whole_models(run),
    ),
    Correction(
        "root_steps",
        "the server took another number of steps on its root samples than the clients, which scaled FLTrust's updates",
        lambda run: _has_any(run, "aggregation", "rule.root_samples") and _has_any(run, "training", "epochs"),
    ),
    Correction(
        "spsa_early_stopping",
        "SPSA's peers could get all messages in flight when early stopping was near, and continue from there",
        lambda run: (
            is_gossip(run.config)
            and get(run.config, "training.method.name") == "spsa"
            and _has_any(run, "federation", "stop.on")
        ),
    ),
    Correction(
        "generator_noise",
        "if a generator drew noise of its own, that equalled z in the samples that were scored and drawn",
        lambda run: _has_any(run, "model", "generator") or ":" in get(run.config, "model.networks.name", ""),
    ),
    Correction(
        "local_parameters",
        "any trained parameters that model.local_tensors matches were aggregated",
        _may_match_trained_parameters,
    ),
    Correction(
        "client_weights",
        "the weighted means over the clients ignored training.batch_weight",
        lambda run: _has_any(run, "training", "batch_weight") and "client_loss" in run.metrics,
    ),
    Correction(
        "failed_peers_charge", "epsilon left out the rounds in which a peer had failed", _has_failure_in_private_gossip
    ),
    Correction(
        "late_delay",
        "the delay of a late message ignored the speed of its receiver",
        _has_late_messages_at_other_speeds,
    ),
    Correction(
        "selected_probabilities",
        "if training.compute_loss returned a part of a softmax or sigmoid as outputs, the metrics took it for logits",
        _infers_outputs_without_gradients,
    ),
    Correction(
        "sorted_index_lists",
        "index lists counted the samples in sorted order, so they selected other ones than in the data's file, "
        "unless they were computed from fedgen.load_data",
        lambda run: lists_sorted_samples(run.config),
        is_kept=True,
    ),
    FIXED_TRANSFORMS,
    ENCODED_LABEL_ORDER,
    Correction(
        "skew_of_given_tests", "the clients' given test sets lacked their feature skew", _skews_without_given_tests
    ),
    Correction(
        "frozen_dropout", "model.frozen_dropout = false was ignored in a module with BatchNorm", _keeps_frozen_dropout
    ),
    DEFAULT_TEST_TEXTS,
    Correction(
        "spsa_sign_rate",
        'with code = "sign", SPSA\'s measured rate ignored the size of the derivatives',
        _measured_rate_for_signs,
    ),
    Correction(
        "spsa_normalised_rate",
        "SPSA measured its rate on embeddings that GGEUR had not yet normalised",
        _measured_rate_before_normalising,
    ),
    Correction(
        "gossip_server_optimizer",
        "the server optimiser acted only on the peers' disagreement, without the progress of their training",
        _has_server_optimizer_in_gossip,
    ),
    Correction(
        "central_clipping",
        "privacy.release clipped whole discriminators instead of only the generator's gradients",
        lambda run: (
            get(run.config, "training.method.name") == "servergen"
            and get(run.config, "privacy.release.name") == "central"
        ),
    ),
    HEAD_BEFORE_NORM,
    LABEL_RANKS,
    TEST_FILES_AS_CLIENTS,
    Correction(
        "pair_trigger",
        "the backdoor's trigger on sentence pairs was a patch behind the padding, which no text has",
        _had_patch_on_pairs,
    ),
    RAW_R_SQUARED,
    Correction(
        "table_client_order",
        "the clients of a table were numbered in alphabetical order, with 10 before 2",
        _names_misordered_clients,
        is_kept=True,
    ),
    Correction(
        "missing_class_label",
        "the label -1 was a class, although a ClassLabel uses it for a missing one",
        _has_class_of_missing_labels,
        is_kept=True,
    ),
    *(_correction_of(switch) for switch in RETIRED if switch.fault),
    Correction(
        "attacker_schedule",
        "training.schedule also scaled the attack's own lr",
        lambda run: (
            _has_any(run, "byzantine", "attack.lr")
            and _has_any(run, "byzantine", "clients")
            and name_of(get(run.config, "training.schedule")) not in (None, "constant")
        ),
    ),
    Correction(
        "fit_optimizer_state",
        "context.optimizer lost its state in every round, despite training.keep_optimizer",
        _may_keep_optimizer_in_custom_loop,
    ),
    Correction(
        "rare_at_server",
        "the categories that were rare in the server's samples were merged at all sites",
        _merges_by_server_samples,
        is_kept=True,
    ),
    Correction(
        "loss_threshold",
        "the threshold of the loss was in standard deviations of the targets, and not in their units",
        lambda run: _has_any(run, "data", "standardise_targets") and has_threshold(loss_name(run.config)),
    ),
    Correction(
        "own_loss_gradient",
        "the gradients of a custom loss or loop grew with the variance of the standardised targets",
        _has_own_loss_on_scaled_targets,
    ),
    Correction(
        "default_scaling",
        "secure sums, privacy or training.compute_loss switched off the default scaling of a table",
        _may_lack_default_scaling,
        is_kept=True,
    ),
    Correction(
        "scaling_of_weights",
        "the run did not take the scaling of model.weights, and so began as another function",
        _has_other_scaling_than_weights,
        is_kept=True,
    ),
    RECORDS_BY_POSITION,
    TAGS_AS_TOKENS,
    Correction("reference_adamw", "the engine reference coupled AdamW's weight decay", _has_fused_adamw_in_reference),
    Correction(
        "targets_at_sites",
        "sites trained on a regression's unscaled targets, and the server's model scaled them",
        lambda run: get(run.config, "runtime.sites") and get(run.contents(PREPARATION), "targets.scaling"),
    ),
    VALIDATION_AT_SITES,
    Correction(
        "narrow_column",
        "one narrow column made the run scale all columns in the data, so the saved weights lack that scaling",
        _has_narrow_column,
        is_kept=True,
    ),
    Correction(
        "declared_targets",
        "the declared range scaled the targets, which spoils the fit if it is far wider than their spread",
        _scales_by_declared_range,
        is_kept=True,
    ),
    Correction(
        "split_copies",
        "copies of a sample got into both sides of fedgen's own split, so the held-out metrics may be too good",
        _has_copies_in_drawn_test,
        is_kept=True,
    ),
    Correction(
        "attack_none",
        "the declared attackers of the attack 'none' counted as attackers in the diagnostics and in compressed gossip",
        lambda run: get(run.config, "byzantine.clients") and name_of(get(run.config, "byzantine.attack")) == "none",
    ),
    Correction(
        "encoder_features",
        "the Fréchet and kernel distances were measured in rescaled features of the method's encoder",
        lambda run: get(run.config, "training.method.encoder"),
    ),
)
"""All corrections, oldest first."""


def correction_names() -> list[str]:
    """Return what a new run records as `CORRECTED`."""
    return [correction.name for correction in CORRECTIONS]


def dataset_as_begun(run: StoredRun, dataset: Table) -> Table:
    """Give a run's `data.dataset`, or the data set that it encodes, the parameters that keep its samples."""
    kept: Table = {}
    for correction, parameter in (
        (FIXED_TRANSFORMS, {"read_once": True}),
        (ENCODED_LABEL_ORDER, {"reading": 3}),
        (DEFAULT_TEST_TEXTS, {"test": BANKING77_TEST}),
    ):
        if correction.is_missing_in(run) and correction.affects(run):
            kept |= parameter
    if _may_have_client_files(run) and TEST_FILES_AS_CLIENTS.is_missing_in(run):
        kept["splits_by_name"] = False
    if dataset["name"] != "encoded":
        return dataset | {key: value for key, value in kept.items() if key in dataset}
    inner = dataset["dataset"] if isinstance(dataset["dataset"], dict) else {"name": dataset["dataset"]}
    if inner.get("name") in WITH_KIND and _has_regression_loss(run) and LABEL_RANKS.is_missing_in(run):
        kept["kind"] = inner.get("kind", "classes")  # an encoded data set stores no defaults
    return {**dataset, "dataset": inner | kept} if kept else dataset


def missing_corrections(folder: Path) -> list[Correction]:
    """Return the corrections of the faults with which the run in a folder began."""
    run = StoredRun(folder)
    return [each for each in CORRECTIONS if each.is_missing_in(run) and each.affects(run)]


def warnings_for_run(folder: Path) -> list[WarningNote]:
    """Return a warning for each fault with which a run began."""
    warnings = []
    for correction in missing_corrections(folder):
        effect = "The run keeps its samples" if correction.is_kept else "Only further rounds have the correction"
        warnings.append(
            Topic.CORRECTED.warning(
                f"this run began with a fault that is now corrected: {correction.fault}. {effect}, so repeat the run "
                "in a new folder"
            )
        )
    return warnings
