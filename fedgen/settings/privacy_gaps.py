"""Finds what a run's noise does not cover. A run with any such gap has no epsilon."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from os.path import normpath
from typing import Any, NamedTuple

from fedgen import registry
from fedgen.files.keys import get
from fedgen.files.toml_json import toml_value
from fedgen.settings import allowlist as c
from fedgen.settings import features as f

Tables = Mapping[str, Any]


class DataRecords(NamedTuple):
    """The contents of columns.json and the intake of preparation.json. Both may be empty."""

    columns: Tables
    intake: Tables


def find_gaps(tables: Tables, reading: DataRecords, unknown: str = "", also: frozenset[str] = frozenset()) -> list[str]:
    """Return why no epsilon holds for a noisy run, given further conditions `also` from the built components.

    `unknown` is the reason for anything without a row. By default that is skipped: stored runs may have retired keys.
    """
    conditions = _conditions(tables, reading) | also

    def check(row: c.PolicyRow | None, path: str, value: Any) -> Iterator[str]:
        holds = row.guarantee.holds(value) or conditions.isdisjoint(row.when) if row else not unknown
        if not holds:
            yield f"{path} = {toml_value(value)}: {row.guarantee.remedy if row else unknown}"

    gaps = [*c.Checker(c.TABLE, check, registered_code=True).of_tables(tables)]
    clip, limit = get(tables, "privacy.release.clip"), get(tables, "aggregation.norm_limit")
    if "server" in conditions and clip and limit and limit <= clip:
        gaps.append("aggregation.norm_limit: the data decide who is rejected, without noise; raise it above the clip")
    return [*gaps, *_of_reading(tables, reading, fitted=not gaps)] if "data" in conditions else gaps


def _conditions(tables: Tables, reading: DataRecords) -> set[str]:
    release, dataset = get(tables, "privacy.release.name") or "none", get(tables, "data.dataset.name")
    epsilon = get(tables, "privacy.epsilon") is not None
    parts = [get(tables, "training.method") or {}, *(get(tables, "training.wrappers") or ())]
    holds = {
        "noise": True,
        "updates": epsilon or release != "none",
        "server": release == "central" or (epsilon and get(tables, "privacy.unit") != "sample"),
        "shared": not get(tables, "byzantine.start") and any(_shares_noise(part) for part in parts),
        "weighted": release != "none" and get(tables, "aggregation.weights") == "samples",
        "data": dataset != "sites",
        "scaled": dataset not in ("sites", "table", "adult") and not reading.columns,
        "no columns": not reading.columns,
    }
    return {name for name, value in holds.items() if value}


def _shares_noise(part: Tables | str) -> bool:
    return not isinstance(part, str) and _has_epsilon(part) and ":" not in part["name"] and part.get("noise") != "each"


def _has_epsilon(part: Tables) -> bool:
    return isinstance(part.get("epsilon"), float | int)


def _of_reading(tables: Tables, reading: DataRecords, fitted: bool) -> Iterator[str]:
    """Yield what the data reader has taken from the samples; with `fitted`, also what rows may have reported."""
    columns, intake = reading
    if columns and not columns.get("declared"):
        yield f"data.dataset: {c.INFERRED}"
    imputed = any("filled" in column and not column.get("gaps") for column in columns.get("columns", ()))
    if imputed or any(each.get("missing") in ("mean", "median") for each in get(intake, "inner.columns") or ()):
        yield 'data.dataset: missing values are imputed with statistics of the data; set missing = "mark" in the schema'
    while fitted and intake:  # nested data sets list only the parameters that were set
        if intake.get("factor", 1.0) != 1.0 or ("encoder" in intake and intake.get("learned")):
            yield 'data.dataset: an encoder or its scale is fitted to the data; use a fixed one with norm = "none"'
        intake = intake.get("inner", {})
    data = get(tables, "data.dataset")
    if get(data, "tokenizer") == "byte_pairs" and get(data, "parameters.pairs") != 0:
        files = get(data, "parameters.files") or ["banking77/train.csv:text"]
        if normpath(data["train"]) in (normpath(file.rpartition(":")[0]) for file in files):
            yield "data.dataset: the vocabulary is learned from the training texts; name others in parameters.files"


def find_privacy_gaps(experiment: Any, built: object, with_schema: bool = True) -> list[str]:
    """Return why the noise of an experiment gives no epsilon, as far as its `Federation` is built; [] without noise.

    Custom code is trusted to keep its contract, unless the contract itself lets it read what the noise must hide.
    """
    setup, tables = f.ExperimentSetup(experiment, built), experiment.model_dump()
    if not (f.EPSILON | f.RELEASE | f.OWN_NOISE).match(setup):
        return []
    reading, custom = DataRecords({}, {}), list[str]()
    also = frozenset({"server"} if f.CENTRAL_NOISE.match(setup) else ())
    with suppress(f.Undecided):
        dataset = setup.built("dataset")
        columns = {} if dataset.schema is None else dataset.schema.record() if with_schema else {"declared": True}
        reading = DataRecords(columns, dataset.intake.record() if dataset.intake else {})
        custom += _of_samples(setup)
    with suppress(f.Undecided):
        amplifies = ":" in setup["byzantine.attack"].name and setup.declared("byzantine.attack").omniscient
        if amplifies and not (_conditions(tables, reading) | also).isdisjoint(c.OMNISCIENT.when):
            custom.append(f"{setup.named('byzantine.attack')}: {c.OMNISCIENT.guarantee.remedy}")
    return [*find_gaps(tables, reading, "this version of fedgen has not classified it as safe", also), *custom]


def _of_samples(setup: f.ExperimentSetup) -> Iterator[str]:
    """Yield the gaps of a custom encoder, and of classes that are read from labels."""
    source, dataset, held = setup["data.dataset"], setup.built("dataset"), setup.built("run_info").class_counts
    if source.name != "sites" and setup.built("fits_custom_encoder"):
        yield "data.dataset.encoder: it is given the training samples; write it as a torch.nn.Module"
    is_imported = dataset.given_y is not None
    reads_classes = is_imported or registry.registered_as("dataset", source.name) in c.READS_CLASSES
    if reads_classes and dataset.kind == "classes" and held is not None:
        held_out = set[int]() if setup.built("run_info").cross_silo else _held_out_classes(dataset, held)
        rare = _classes_of_one_client(dataset, held, held_out)
        if dataset.raw_test is not None and dataset.classes == tuple(map(str, range(len(dataset.classes)))):
            occurring = sorted(held_out.union(held.sum(0).nonzero().flatten().tolist()))
            rare &= {occurring[0], occurring[-1]}  # the user's module gets its labels, of which only the range shows
        if rare:
            yield (
                f"data.dataset: the model would reveal the class {dataset.classes[min(rare)]!r}, which only the "
                "samples of one client have; add it to a test set that belongs to no client, or remove these samples"
            )


def _held_out_classes(dataset: Any, class_counts: Any) -> set[int]:
    """Return the classes that the clients have only among their validation or local test samples."""
    y = dataset.y[: len(dataset.y) - (dataset.validation if dataset.validation_client is None else 0)]
    return {*y[y >= 0].unique().tolist()} - {*class_counts.sum(0).nonzero().flatten().tolist()}


def _classes_of_one_client(dataset: Any, class_counts: Any, held_out: set[int]) -> set[int]:
    """Return the classes that no public test sample has, and at most one client by the counts [N, classes]."""
    holds = class_counts > 0
    public = set[int]() if dataset.has_test_of_clients else {*dataset.test_y.tolist()}
    if dataset.test_client is not None and len(holds) == len(dataset.clients):
        scored = dataset.test_y >= 0
        holds[dataset.test_client[scored], dataset.test_y[scored]] = True
    return held_out.union((holds.sum(0) == 1).nonzero().flatten().tolist()) - public


def refused_gaps(experiment: Any, built: object) -> list[str]:
    """Return a refusal for each gap if the experiment asks for an epsilon. Schemas are checked apart, with a draft."""
    asked = asks_for_epsilon(experiment, built)
    gaps = find_privacy_gaps(experiment, built, with_schema=False) if asked else ()
    without = f"leave {asked if asked.startswith('privacy.') else 'its epsilon'} out"
    return [f"{asked} asks for a guarantee that does not hold with {gap}, or {without}" for gap in gaps]


def asks_for_epsilon(experiment: Any, built: object) -> str:
    """Return the setting by which the experiment asks for an epsilon, or ""."""
    setup, training = f.ExperimentSetup(experiment, built), experiment.training
    keys = [key for key in ("privacy.epsilon", "privacy.epsilon_budget") if setup[key] is not None]
    for key, parts in (("training.method", [training.method]), ("training.wrappers", training.wrappers)):
        keys += [f"{key} {part.name!r}" for part in parts if _has_epsilon(part.params) and f.OWN_NOISE.match(setup)]
    return keys[0] if keys else ""
