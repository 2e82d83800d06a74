"""Lets an unchanged script continue a run or study whose clients, partition or metrics had other defaults."""

from collections.abc import Sequence
from contextlib import suppress

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.files.keys import get, put
from fedgen.server.migrations.corrections import RECORDS_BY_POSITION
from fedgen.server.store.stored_run import CHANGED_DEFAULTS, StoredRun
from fedgen.settings.experiment import Experiment, written_by_user
from fedgen.settings.predicates import Tables, dataset_before_encoding
from fedgen.settings.sections import DataSection, ModelSection

_GENERAL = {"data": DataSection().model_dump(mode="json"), "model": ModelSection().model_dump(mode="json")}

EARLIER_VALUES: dict[str, list[object]] = {
    "data.clients": [_GENERAL["data"]["clients"]],
    "data.partition": [_GENERAL["data"]["partition"], {"name": "iid"}],
    "model.metrics": [["r_squared"]],
}
"""The settings whose defaults follow from the data -> what versions before 0.10 gave them instead in some cases."""

_LIKENESS = ("data.dataset.path", "data.dataset.train", "model.loss", "model.name")


def derives_otherwise(run: StoredRun) -> bool:
    """Return whether a run began before version 0.10, or while the owners of its kind of data set were pooled.

    That was so before 0.11 for Python data sets, and before 0.12 for folders of images.
    """
    changed_defaults = run.environment.get(CHANGED_DEFAULTS, ())
    if "data.standardise was false" not in changed_defaults:
        return True
    with suppress(SettingError):  # resolved.toml is damaged, which whoever continues the run reports
        if dataset_before_encoding(run.config).get("name") == "images":
            return "federation.evaluate_every was 1" not in changed_defaults
        return RECORDS_BY_POSITION.is_missing_in(run) and ":" in get(run.config, "data.dataset.name", "")
    return False


def with_derived_as_begun(given: Experiment, begun: Experiment, run: StoredRun) -> Experiment:
    """Give an experiment the values with which an earlier run began, where the user has written none."""
    keys = [*EARLIER_VALUES] if derives_otherwise(run) else []
    # A tokenizer's records with floats of 0 and 1 as labels were always classes.
    if RECORDS_BY_POSITION.is_missing_in(run) and begun.model.loss == "cross_entropy" != given.model.loss:
        keys += ["model.loss", "model.metrics", "data.partition"]
    before = begun.model_dump(mode="json")
    return _where_unwritten(given, {key: get(before, key) for key in keys}) if keys else given


def with_derived_as_in_study(given: Experiment, earlier_runs: Sequence[Tables]) -> Experiment:
    """Give an experiment the earlier defaults on which the most similar of a study's earlier runs agree."""
    now = given.model_dump(mode="json") if earlier_runs else {}
    alike = [run for run in earlier_runs if get(run, "data.dataset.name") == get(now, "data.dataset.name")]
    for key in _LIKENESS:
        alike = [run for run in alike if get(run, key) == get(now, key)] or alike
    shared = {
        key: value
        for key, values in EARLIER_VALUES.items()
        for value in values
        if alike and get(now, key) != get(_GENERAL, key) and all(get(run, key) == value for run in alike)
    }
    return _where_unwritten(given, shared) if shared else given


def _where_unwritten(given: Experiment, values: Table) -> Experiment:
    written, now = written_by_user(given), given.model_dump(mode="json")
    kept: Table = {}
    for key, value in values.items():
        if written and get(written, key) is None and get(now, key) != value:
            kept = put(kept, key, value)
    return given.replace(**kept) if kept else given
