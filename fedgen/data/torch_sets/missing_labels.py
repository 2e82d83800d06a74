"""Finds and leaves out the samples of Hugging Face data sets whose `ClassLabel` is missing."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from fedgen.basics.arrays import Array
from fedgen.custom.analysis.data_generators import RandomStates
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


def with_declared_streams(name: str, splits: Splits) -> Splits:
    """If there is a `ClassLabel`, read the streams into lists that keep their declarations."""
    given = _by_role(splits)
    if not any(has_class_label(data) for split in given.values() for data in split.sets):
        return splits
    splits = with_indexed_sets(name, splits)
    roles: dict[str, Any] = {role: _with_features(getattr(splits, role), split) for role, split in given.items()}
    return replace(splits, **roles)


def _by_role(splits: Splits) -> dict[str, Split]:
    return {"train": splits.train, "validation": splits.validation, "test": splits.test}


@dataclass(frozen=True)
class UnlabelledSamples:
    """The samples of `splits` with the label -1.

    `masks` has, by role, bool[s] for each data set: whether a sample is labelled. It is empty without a `ClassLabel`.
    """

    name: str
    splits: Splits
    masks: Mapping[str, list[Array]]

    @classmethod
    def of(cls, name: str, splits: Splits, follows_transforms: bool = True) -> UnlabelledSamples:
        roles = _by_role(splits)
        if not any(has_class_label(data) for split in roles.values() for data in split.sets):
            return cls(name, splits, {})
        find = _find_labelled_as_read if follows_transforms else _find_labelled
        return cls(name, splits, {role: [*map(find, split.sets)] for role, split in roles.items()})

    @property
    def are_all_training_samples(self) -> bool:
        return bool(self.masks) and not any(mask.any() for mask in self.masks["train"])

    def describe_kept(self) -> str:
        """Count these samples for a custom loss, which gets them; "" if there are none."""
        by_role = {role: np.concatenate(masks) for role, masks in self.masks.items() if masks}
        counts = [
            f"{(~mask).sum():,} of {len(mask):,} samples of {role!r}"
            for role, mask in by_role.items()
            if not mask.all()
        ]
        if not counts:
            return ""
        return (
            f"data.dataset {self.name!r}: {' and '.join(counts)} have the label {MISSING_LABEL}, which a ClassLabel "
            "uses for a missing one, and training.compute_loss gets them unchanged; unless it handles them, as with "
            f'ignore_index={MISSING_LABEL}, remove them with `filter(lambda row: row["label"] != {MISSING_LABEL})`'
        )

    def removed(self) -> Splits:
        """Return the splits without these samples, and with a warning. Raises SettingError if a split has no others."""
        splits, masks = self.splits, self.masks
        if not masks:
            return splits
        for client, is_labelled in zip(splits.train.clients, masks["train"], strict=False):
            check_labelled(f"data.dataset {self.name!r}, client {client!r}", is_labelled)
        labelled: dict[str, Any] = {}
        warnings: list[str] = []
        for role, split in _by_role(splits).items():
            if split.sets:
                where, is_labelled = f"data.dataset {self.name!r}, split {role!r}", np.concatenate(masks[role])
                check_labelled(where, is_labelled)
                warnings += warn_of_missing_labels(where, is_labelled)
                labelled[role] = Split(tuple(map(select_samples, split.sets, masks[role], strict=True)), split.clients)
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


def _find_labelled_as_read(data: Any) -> Array:
    """Return bool[s], whether each sample has a label. Those stored without one are read if they are transformed."""
    is_labelled = _find_labelled(data)
    if not is_labelled.all() and _may_transform(data):
        with RandomStates(data).borrow():  # reading a sample must not change the draws of its transforms
            for row in np.flatnonzero(~is_labelled).tolist():
                is_labelled[row] = not _is_marked_missing(data[row])
    return is_labelled


def _may_transform(data: Any) -> bool:
    if parts := parts_of(data):
        return type(data) not in (Subset, ConcatDataset) or any(map(_may_transform, parts))
    if not is_hugging_face_dataset(data):
        return False
    return data.format["type"] == "custom" or not type(data).__module__.startswith("datasets.")


def _is_marked_missing(sample: Any) -> bool:
    """Return whether a record or a pair (x, y) has the label -1."""
    if isinstance(sample, Mapping):
        label: Any = next((sample[key] for key in TARGETS if key in sample), None)
    else:
        label = sample[-1] if isinstance(sample, tuple | list) else None
    label = label.tolist() if hasattr(label, "tolist") else label
    return label in (MISSING_LABEL, [MISSING_LABEL])


def _find_labelled(data: Any) -> Array:
    """Return bool[s], whether each sample is stored with a label, without decoding the samples."""
    if parts := [*map(_find_labelled, parts_of(data))]:
        return parts[0][np.asarray(data.indices, np.int64)] if isinstance(data, Subset) else np.concatenate(parts)
    if not (column := _class_label_column(data)):
        return np.ones(len(data), np.bool_)
    if not is_hugging_face_dataset(data):
        return np.array([row[column] != MISSING_LABEL for row in data], np.bool_)
    labels = data.with_format("arrow", columns=[column])[:][column]
    is_labelled: Array = labels.to_numpy() != MISSING_LABEL
    return is_labelled


def select_samples(data: Any, is_kept: Array) -> Any:
    if is_kept.all():
        return data
    rows = np.flatnonzero(is_kept).tolist()
    return data.select(rows, keep_in_memory=True) if is_hugging_face_dataset(data) else Subset(data, rows)
