"""The settings that a resumed run may change although they affect its result: its device, and its use of memory."""

import json
from collections.abc import Mapping

from fedgen.basics.json_types import Json, Table
from fedgen.files.keys import get
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.stored_parts import engines_with

ADJUSTABLE = (
    "training.device",
    "training.engine",
    "training.batch_size",
    "training.micro_batch_size",
    "training.block",
    "aggregation.slice",
    "federation.cohort",
    "aggregation.f",
)


def why_fixed(key: str, experiment: Experiment) -> str:
    """Return why this run cannot be resumed with another value of an `ADJUSTABLE` key, or ""."""
    privacy, training = experiment.privacy, experiment.training
    has_own_noise = any(part.params.get("epsilon") is not None for part in (training.method, *training.wrappers))
    is_calibrated = {
        "training.batch_size": has_own_noise or privacy.per_sample,
        "federation.cohort": has_own_noise or privacy.epsilon is not None or privacy.release.name != "none",
    }
    if experiment.cross_silo:
        return "the sites have accepted the first value"
    if is_calibrated.get(key):
        return "the noise of differential privacy is calibrated to the first value"
    if key == "federation.cohort" and experiment.federation.buffer:
        return "clients are training with the first value"
    return ""


def with_fitting_engine(experiment: Experiment, changes: Mapping[str, object]) -> dict[str, object]:
    """Add to the changes that the engine is chosen again, if it may not support the new device or micro-batches."""
    is_host_only = experiment.training.engine in engines_with("host_only")
    to_gpu = is_host_only and str(changes.get("training.device", "cpu")) != "cpu"
    splits = changes.get("training.micro_batch_size") not in (None, experiment.training.micro_batch_size)
    return {"training.engine": "auto", **changes} if to_gpu or splits else dict(changes)


def adjusted_settings(before: Experiment, after: Experiment) -> dict[str, tuple[Json, Json]]:
    """Return {key: (old value, new value)} of the `ADJUSTABLE` settings that differ."""
    old, new = before.model_dump(mode="json"), after.model_dump(mode="json")
    return {key: (get(old, key), get(new, key)) for key in ADJUSTABLE if differs(old, new, key)}


def differs(old: Table, new: Table, key: str) -> bool:
    """Return whether a setting has changed. A count differs from an equal share: a cohort of 1 is not that of 1.0."""
    return json.dumps(get(old, key), sort_keys=True) != json.dumps(get(new, key), sort_keys=True)


def with_settings_of(experiment: Experiment, resolved: Experiment) -> Experiment:
    """Give an experiment the `ADJUSTABLE` settings of another one, in which "auto" is resolved."""
    tables: dict[str, dict[str, Json]] = {}
    for key, (_, value) in adjusted_settings(experiment, resolved).items():
        table, _, name = key.partition(".")
        tables.setdefault(table, {})[name] = value
    return with_values(experiment, **tables) if tables else experiment


def describe_adjustment(settings: Mapping[str, tuple[Json, Json]]) -> str:
    changes = ", ".join(f"{key} = {new!r} (before: {old!r})" for key, (old, new) in settings.items())
    return f"the run continues with {changes}, so its hash may differ from that of an uninterrupted run"
