"""Finds what a run's noise does not cover. A run with any such *gap* has no epsilon.

The rows of `allowlist.py` decide about settings. Further gaps are what the data reader has learned from the samples,
and custom code whose contract lets it read what the noise must hide. Other custom code is trusted.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from os.path import normpath
from typing import TYPE_CHECKING, Any

from fedgen import registry
from fedgen.files.keys import get
from fedgen.files.toml_json import toml_value
from fedgen.settings.allowlist import INFERRED, OMNISCIENT, READS_CLASSES, TABLE, Checker, PolicyRow, RunCondition
from fedgen.settings.features import CENTRAL_NOISE, EPSILON, OWN_NOISE, RELEASE, ExperimentSetup, Undecided

if TYPE_CHECKING:
    from torch import Tensor

    from fedgen.contracts.dataset import Dataset

Record = Mapping[str, Any]  # an experiment's tables, the `columns` of columns.json or the `intake` of preparation.json


def find_privacy_gaps(setup: ExperimentSetup, with_schema: bool = True) -> list[str]:
    """Return why the noise of an experiment gives no epsilon, as far as it is built; [] without noise."""
    if not (EPSILON | RELEASE | OWN_NOISE).match(setup):
        return []
    settings, gaps = setup.experiment.model_dump(), list[str]()
    columns, intake = dict[str, Any](), dict[str, Any]()
    with suppress(Undecided):
        dataset = setup.built("dataset")
        if dataset.schema is not None:
            columns = dataset.schema.record() if with_schema else {"declared": True}
        intake = dataset.intake.record() if dataset.intake else {}
        gaps += _gaps_in_samples(setup, dataset)
    conditions = _find_conditions(settings, columns, has_central_noise=bool(CENTRAL_NOISE.match(setup)))
    with suppress(Undecided):
        is_custom_attack = ":" in setup["byzantine.attack"].name
        if is_custom_attack and setup.declared("byzantine.attack").omniscient and conditions & OMNISCIENT.when:
            gaps.append(f"{setup.named('byzantine.attack')}: {OMNISCIENT.guarantee.remedy}")
    setting_gaps = _gaps_in_settings(settings, conditions, allow_unclassified=False)
    return [*setting_gaps, *_gaps_in_reading(settings, columns, intake, check_encoders=not setting_gaps), *gaps]


def find_stored_gaps(settings: Record, columns: Record, intake: Record) -> list[str]:
    """Return why no epsilon holds for a stored run with noise, whose settings may have keys that no longer exist."""
    setting_gaps = _gaps_in_settings(settings, _find_conditions(settings, columns), allow_unclassified=True)
    return [*setting_gaps, *_gaps_in_reading(settings, columns, intake, check_encoders=not setting_gaps)]


def refused_gaps(setup: ExperimentSetup) -> list[str]:
    """Return a refusal for each gap if the experiment asks for an epsilon. Schemas are checked apart, with a draft."""
    setting = asks_for_epsilon(setup)
    gaps = find_privacy_gaps(setup, with_schema=False) if setting else ()
    alternative = f"leave {setting if setting.startswith('privacy.') else 'its epsilon'} out"
    return [f"{setting} asks for a guarantee that does not hold with {gap}, or {alternative}" for gap in gaps]


def asks_for_epsilon(setup: ExperimentSetup) -> str:
    """Return the setting by which the experiment asks for an epsilon, or ""."""
    keys = [key for key in ("privacy.epsilon", "privacy.epsilon_budget") if setup[key] is not None]
    training = setup.experiment.training
    for key, parts in (("training.method", [training.method]), ("training.wrappers", training.wrappers)):
        keys += [f"{key} {part.name!r}" for part in parts if _has_epsilon(part.params) and OWN_NOISE.match(setup)]
    return keys[0] if keys else ""


def _has_epsilon(parameters: Record) -> bool:
    return isinstance(parameters.get("epsilon"), float | int)


def _find_conditions(settings: Record, columns: Record, has_central_noise: bool = False) -> RunCondition:
    """Return all conditions that hold for a run with noise."""
    mechanism, dataset = get(settings, "privacy.release.name") or "none", get(settings, "data.dataset.name")
    has_epsilon = get(settings, "privacy.epsilon") is not None
    is_client_level = has_epsilon and get(settings, "privacy.unit") != "sample"
    parts = [get(settings, "training.method") or {}, *(get(settings, "training.wrappers") or ())]
    noisy = [part for part in parts if not isinstance(part, str) and _has_epsilon(part) and ":" not in part["name"]]
    shares_noise = any(part.get("noise") != "each" for part in noisy)
    holds = {
        RunCondition.NOISE_ON_UPDATES: has_epsilon or mechanism != "none",
        RunCondition.NOISE_AT_SERVER: has_central_noise or mechanism == "central" or is_client_level,
        RunCondition.ATTACK_ON_SHARED_NOISE: shares_noise and not get(settings, "byzantine.start"),
        RunCondition.WEIGHTS_BY_SAMPLES: mechanism != "none"
        and get(settings, "aggregation.weights") in ("samples", "importance"),
        RunCondition.SIMULATED_DATA: dataset != "sites",
        RunCondition.SIMULATED_ARRAYS: dataset not in ("sites", "table", "adult") and not columns,
        RunCondition.NO_SCHEMA: not columns,
    }
    return RunCondition.ALWAYS | RunCondition(sum(condition for condition, is_true in holds.items() if is_true))


def _gaps_in_settings(settings: Record, conditions: RunCondition, allow_unclassified: bool) -> list[str]:
    def check(row: PolicyRow | None, path: str, value: Any) -> Iterator[str]:
        if row is None and not allow_unclassified:
            yield f"{path} = {toml_value(value)}: this version of fedgen has not classified it as safe"
        elif row is not None and not row.guarantee.holds(value) and conditions & row.when:
            yield f"{path} = {toml_value(value)}: {row.guarantee.remedy}"

    gaps = [*Checker(TABLE, check, registered_code=True).of_tables(settings)]
    clip, limit = get(settings, "privacy.release.clip"), get(settings, "aggregation.norm_limit")
    if RunCondition.NOISE_AT_SERVER in conditions and clip and limit and limit <= clip:
        gaps.append("aggregation.norm_limit: the data decide who is rejected, without noise; raise it above the clip")
    return gaps


def _gaps_in_reading(settings: Record, columns: Record, intake: Record, check_encoders: bool) -> Iterator[str]:
    """Yield what the data reader has learned. A gap in the settings may name a fitted encoder already."""
    if get(settings, "data.dataset.name") == "sites":
        return
    if columns and not columns.get("declared"):
        yield f"data.dataset: {INFERRED}"
    is_imputed = any("filled" in column and not column.get("gaps") for column in columns.get("columns", ()))
    if is_imputed or any(column.get("missing") in ("mean", "median") for column in get(intake, "inner.columns") or ()):
        yield 'data.dataset: missing values are imputed with statistics of the data; set missing = "mark" in the schema'
    while check_encoders and intake:  # nested data sets list only the parameters that were set
        if intake.get("factor", 1.0) != 1.0 or ("encoder" in intake and intake.get("learned")):
            yield 'data.dataset: an encoder or its scale is fitted to the data; use a fixed one with norm = "none"'
        intake = intake.get("inner", {})
    dataset = get(settings, "data.dataset")
    if get(dataset, "tokenizer") == "byte_pairs" and get(dataset, "parameters.pairs") != 0:
        files = get(dataset, "parameters.files") or ["banking77/train.csv:text"]
        if normpath(dataset["train"]) in (normpath(file.rpartition(":")[0]) for file in files):
            yield "data.dataset: the vocabulary is learned from the training texts; name others in parameters.files"


def _gaps_in_samples(setup: ExperimentSetup, dataset: Dataset) -> Iterator[str]:
    """Yield the gaps of a custom encoder, and of classes that are read from labels."""
    name, run_info = setup["data.dataset"].name, setup.built("run_info")
    if name != "sites" and setup.built("fits_custom_encoder"):
        yield "data.dataset.encoder: it is given the training samples; write it as a torch.nn.Module"
    is_imported = dataset.given_y is not None
    reads_classes = is_imported or registry.registered_as("dataset", name) in READS_CLASSES
    has_classes = reads_classes and dataset.kind == "classes" and run_info.class_counts is not None
    if has_classes and (revealed := _revealed_classes(dataset, run_info.class_counts, run_info.cross_silo)):
        yield (
            f"data.dataset: the model would reveal the class {dataset.classes[min(revealed)]!r}, which only the "
            "samples of one client have; add it to a test set that belongs to no client, or remove these samples"
        )
    counts_tags = dataset.targets.are_tags and not dataset.has_declared_order and ":" not in setup["model.name"]
    if counts_tags and _reveals_last_tag(dataset, setup.built("shards")):
        yield (
            f"data.dataset: the size of the head would reveal the tag {len(dataset.classes) - 1}, which only the "
            "samples of one client have; declare the tags in a ClassLabel, or pass a model that has its head"
        )


def _reveals_last_tag(dataset: Dataset, shards: Sequence[Tensor]) -> bool:
    last = len(dataset.classes) - 1
    is_public = not dataset.has_test_of_clients and bool((dataset.test_y == last).any())
    return not is_public and last > 1 and sum(bool((dataset.y[shard] == last).any()) for shard in shards) < 2


def _revealed_classes(dataset: Dataset, class_counts: Tensor, cross_silo: bool) -> set[int]:
    """Return the classes that no public test sample has, and at most one client by the counts [N, classes]."""
    trained = set(class_counts.sum(0).nonzero().flatten().tolist())
    public_validation = dataset.validation if dataset.validation_client is None else 0
    labels = dataset.y[: len(dataset.y) - public_validation]
    only_held_out = set[int]() if cross_silo else set(labels[labels >= 0].unique().tolist()) - trained
    has_class = class_counts > 0
    if dataset.test_client is not None and len(has_class) == len(dataset.clients):
        is_labelled = dataset.test_y >= 0
        has_class[dataset.test_client[is_labelled], dataset.test_y[is_labelled]] = True
    public = set[int]() if dataset.has_test_of_clients else set(dataset.test_y.tolist())
    revealed = only_held_out.union((has_class.sum(0) == 1).nonzero().flatten().tolist()) - public
    if dataset.raw_test is not None and dataset.classes == tuple(map(str, range(len(dataset.classes)))):
        occurring = trained | only_held_out  # the user's module gets the labels, of which only the range shows
        revealed &= {min(occurring), max(occurring)}
    return revealed
