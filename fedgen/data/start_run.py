"""Reads how the run or export in `model.weights` has encoded, scaled and split its samples."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from fedgen.basics.context_variables import set_within
from fedgen.basics.scaling import Scaling
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.intake import InputReader
from fedgen.data.archive import weights_file
from fedgen.data.hub_models import settings_in
from fedgen.data.preparation import Preparation
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.files.shared.outages import is_file, read_utf8

_WEIGHTS: ContextVar[str | None] = ContextVar("start_weights", default=None)


def starting_from(weights: str | None) -> AbstractContextManager[object]:
    """Let the data sets that are read in this block find the `earlier_input_reader` of these weights."""
    return set_within(_WEIGHTS, weights)


def earlier_input_reader() -> InputReader | None:
    """Return how the samples were encoded for the weights of `starting_from`; None if that is not recorded."""
    preparation = _read_preparation(_WEIGHTS.get())
    return None if preparation is None else preparation.intake


def input_scaling_of(weights: str | None, dataset: Dataset) -> Scaling | None:
    """Return the scaling that turns these samples into inputs like the earlier ones; None if there is none."""
    preparation = _read_preparation(weights)
    earlier, own = preparation and preparation.scaling, dataset.scaling
    if not earlier or not dataset.x.is_floating_point() or not _fits(earlier, dataset.input_shape):
        return None
    if own is None:
        return earlier
    if not earlier.mean.any():  # only the factor of `norm`, which the reader has computed for these samples too
        return None
    return Scaling((earlier.mean - own.mean) / own.deviation, earlier.deviation / own.deviation)


def target_scaling_of(weights: str | None, dataset: Dataset) -> Scaling | None:
    """Return the statistics of the earlier targets, if it standardised them and there are as many."""
    preparation = _read_preparation(weights)
    earlier = preparation and preparation.target_scaling
    return earlier if earlier and len(earlier.mean) == dataset.targets.outputs else None


def has_other_targets(weights: str | None, dataset: Dataset) -> bool:
    """Return whether a run or export predicted another number of outputs, so that its head is replaced."""
    preparation = _read_preparation(weights)
    return preparation is not None and preparation.targets.outputs != dataset.targets.outputs


def split_seed_of(weights: str | None, dataset: Dataset, settings: Mapping[str, object]) -> int | None:
    """Return the earlier seed of the split if the data are the same, by their hash or their `data.dataset`."""
    if weights is None:
        return None
    folder = weights_file(weights).parent
    if is_file(folder / "resolved.toml"):
        record, tables = _read(folder, "environment.json"), _read(folder, "resolved.toml")
    else:
        record = _read(folder, "card.json")
        tables = get(record, "training.experiment", {})
    earlier = get(tables, "data.dataset", {})
    shared_keys = (earlier.keys() & settings.keys()) - {"reading"}
    has_same_settings = "name" in shared_keys and all(earlier[key] == settings[key] for key in shared_keys)
    if not has_same_settings and get(record, "data.sha256") != dataset.sha256:
        return None
    seed: int | None = get(tables, "data.split_seed", get(tables, "experiment.seed"))
    return seed


def _fits(scaling: Scaling, shape: tuple[int, ...]) -> bool:
    """Return whether statistics are those of samples of this shape, or of their channels."""
    sizes = scaling.mean.shape[-len(shape) :]
    return sizes.numel() == scaling.mean.numel() and all(a in (1, b) for a, b in zip(sizes, shape, strict=False))


def _read_preparation(weights: str | None) -> Preparation | None:
    if weights is None:
        return None
    folder = weights_file(weights).parent
    record = _read(folder, "preparation.json")
    return Preparation.read(record, str(folder / "preparation.json")) if record else None


def _read(folder: Path, name: str) -> dict[str, Any]:
    """Read a file beside the weights, or return {} if there is none."""
    try:
        return tomllib.loads(read_utf8(folder / name)) if name.endswith(".toml") else settings_in(str(folder), name)
    except ValueError as error:
        raise SettingError(f"{folder / name} is damaged ({error}); restore it from a copy") from error
