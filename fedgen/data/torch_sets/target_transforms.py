"""The names of classes whose labels a data set changes with a `target_transform`, as those of torchvision can."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from fedgen.custom.bugs import raise_if_bug
from fedgen.data.torch_sets.class_lists import parts_of
from fedgen.data.torch_sets.splits import Splits
from fedgen.machine.random_generator import own_global_generators


class TransformedNames(NamedTuple):
    names: tuple[str, ...]
    remarks: tuple[str, ...] = ()


def follow_target_transforms(splits: Splits, declared: Sequence[str], labels: Sequence[str]) -> TransformedNames | None:
    """Name each label after the class that the transforms map to it.

    Args:
        splits: The user's data sets.
        declared: The class names that they declare together.
        labels: The labels that occur after the transforms, as decimal numbers.

    Returns:
        None if no transform changes a label. If some label stands for several classes, or for none that is known, the
        labels keep their numbers, with a remark.
    """
    if not has_target_transform(splits):
        return None
    names_by_label: dict[str, set[str]] = {label: set() for label in labels}
    for source in _distinct_sources(splits):
        for label, name in _name_labels(source, declared):
            names_by_label.get(str(label), set()).add(name)
    if any(len(names) != 1 for names in names_by_label.values()):
        remark = "the data set's target_transform merges or changes its classes, so they have numbers instead of names"
        return TransformedNames(tuple(labels), (remark,))
    names = tuple(names_by_label[label].pop() for label in labels)
    return None if names == tuple(declared[int(label)] for label in labels) else TransformedNames(names)


def has_target_transform(splits: Splits) -> bool:
    return any(getattr(source, "target_transform", None) is not None for source in _distinct_sources(splits))


def _distinct_sources(splits: Splits) -> list[Any]:
    given_sets = (*splits.train.sets, *splits.validation.sets, *splits.test.sets)
    return [*{id(source): source for data in given_sets for source in _find_sources(data)}.values()]


def _find_sources(data: Any) -> Iterator[Any]:
    """Yield the data sets within any Subset or ConcatDataset that declares no classes itself."""
    parts = parts_of(data)
    if not parts:
        yield data
    for part in parts:
        yield from _find_sources(part)


def _name_labels(source: Any, declared: Sequence[str]) -> list[tuple[int, str]]:
    """Return (label after the transform, class name) for each class of one data set."""
    transform = getattr(source, "target_transform", None)
    if transform is None or not hasattr(source, "classes"):
        return list(enumerate(declared))
    names = [str(name) for name in source.classes]
    stored_labels = _stored_labels(source) or range(len(names))
    if max(stored_labels) >= len(names):  # `classes` cannot name these, so it names the transformed labels
        return list(enumerate(declared))
    pairs = []
    with own_global_generators():
        for label in stored_labels:
            try:
                transformed = np.asarray(transform(label))
                pairs.append((int(transformed.argmax() if transformed.size > 1 else transformed.item()), names[label]))
            except Exception:  # it need not accept a class that does not occur
                raise_if_bug()
                continue
    return pairs


def _stored_labels(source: Any) -> list[int]:
    """Return the distinct values of a data set's `targets`, or none if these are not class numbers."""
    try:
        targets = np.asarray(getattr(source, "targets", ()))
    except TypeError, ValueError:
        return []
    return np.unique(targets[targets >= 0]).tolist() if targets.ndim == 1 and targets.dtype.kind in "iu" else []
