"""Leaves out the samples of Hugging Face data sets whose `ClassLabel` is missing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from torch.utils.data import Subset

from fedgen.basics.arrays import Array
from fedgen.custom.records import is_hugging_face_dataset
from fedgen.data.class_labels import MISSING_LABEL, check_labelled, warn_of_missing_labels
from fedgen.data.torch_sets.class_lists import parts_of
from fedgen.data.torch_sets.records import TARGETS
from fedgen.data.torch_sets.splits import Split, Splits, with_indexed_sets


class ReadStream(list[Any]):
    """The samples of a streamed data set, with the `features` that it declares."""

    def __init__(self, samples: list[Any], features: Any) -> None:
        super().__init__(samples)
        self.features = features


def without_missing_labels(name: str, splits: Splits) -> Splits:
    """Return the splits without these samples, and with a warning. Raises SettingError if a split has no others."""
    roles = {"train": splits.train, "validation": splits.validation, "test": splits.test}
    sets = [data for split in roles.values() for data in split.sets]
    if not any(map(has_class_label, sets)):
        return splits
    splits = with_indexed_sets(name, splits)
    roles = {role: _with_features(getattr(splits, role), given) for role, given in roles.items()}
    masks = {role: [*map(_find_labelled, split.sets)] for role, split in roles.items()}
    for client, is_labelled in zip(splits.train.clients, masks["train"], strict=False):
        check_labelled(f"data.dataset {name!r}, client {client!r}", is_labelled)
    labelled: dict[str, Any] = {}
    warnings: list[str] = []
    for role, split in roles.items():
        if split.sets:
            where, is_labelled = f"data.dataset {name!r}, split {role!r}", np.concatenate(masks[role])
            check_labelled(where, is_labelled)
            warnings += warn_of_missing_labels(where, is_labelled)
            labelled[role] = Split(tuple(map(_select, split.sets, masks[role])), split.clients)
    of_training = np.concatenate([*masks["train"], *masks["validation"]])
    return replace(splits, **labelled, remarks=(*splits.remarks, *warnings), is_labelled=of_training)


def _with_features(indexed: Split, given: Split) -> Split:
    """Give the lists into which streams were read the declarations of these streams."""
    sets = [
        ReadStream(read, data.features) if read is not data and has_class_label(data) else read
        for read, data in zip(indexed.sets, given.sets, strict=True)
    ]
    return replace(indexed, sets=tuple(sets))


def has_class_label(data: object) -> bool:
    """Return whether the target of a data set, or of one within it, is a `ClassLabel`."""
    return any(map(has_class_label, parts_of(data))) or bool(_class_label_column(data))


def _class_label_column(data: Any) -> str:
    features = getattr(data, "features", None)
    if not isinstance(features, Mapping):
        return ""
    column = next((key for key in TARGETS if key in features), "")
    modules = {base.__module__.partition(".")[0] for base in type(data).__mro__}
    is_of_datasets = isinstance(data, ReadStream) or "datasets" in modules  # a wrapper's samples may have another form
    return column if is_of_datasets and column and hasattr(features[column], "int2str") else ""


def _find_labelled(data: Any) -> Array:
    """Return bool[s], whether each sample has a label, without decoding the samples."""
    if parts := [*map(_find_labelled, parts_of(data))]:
        return parts[0][np.asarray(data.indices, np.int64)] if isinstance(data, Subset) else np.concatenate(parts)
    if not (column := _class_label_column(data)):
        return np.ones(len(data), np.bool_)
    if not is_hugging_face_dataset(data):
        return np.array([row[column] != MISSING_LABEL for row in data], np.bool_)
    labels = data.with_format("arrow", columns=[column])[:][column]
    is_labelled: Array = labels.to_numpy() != MISSING_LABEL
    return is_labelled


def _select(data: Any, is_kept: Array) -> Any:
    if is_kept.all():
        return data
    rows = np.flatnonzero(is_kept).tolist()
    return data.select(rows, keep_in_memory=True) if is_hugging_face_dataset(data) else Subset(data, rows)
