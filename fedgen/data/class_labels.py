"""What all readers do with a `ClassLabel` of Hugging Face: its missing labels, and declarations that differ."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import combinations

import numpy as np

from fedgen.basics.amounts import quote_names
from fedgen.basics.arrays import Array
from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset, Places
from fedgen.errors import SettingError

MISSING_LABEL = -1
"""The number by which a `ClassLabel` marks a sample without a label."""


def check_labelled(where: str, is_labelled: Array) -> None:
    """Raise SettingError if a split has samples, and none of them is labelled."""
    if len(is_labelled) and not is_labelled.any():
        raise SettingError(
            f"{where}: all {len(is_labelled):,} samples have the label {MISSING_LABEL}, which a ClassLabel uses for a "
            "missing one; leave this split out, or give one with labels, such as the validation set for testing"
        )


def warn_of_missing_labels(where: str, is_labelled: Array) -> Iterator[str]:
    """Count the samples of a split that are left out, if there are any."""
    if missing := int((~is_labelled).sum()):
        yield Topic.UNUSED_DATA.warning(
            f"{where}: {missing:,} of {len(is_labelled):,} samples have the label {MISSING_LABEL}, which a ClassLabel "
            "uses for a missing one, and are left out; label them, or remove them with `filter`"
        )


def with_original_places(dataset: Dataset, is_labelled: Array) -> Dataset:
    """Let index lists count the user's training samples, also those that were left out as not `is_labelled`."""
    if is_labelled.all():
        return dataset
    positions, places = np.flatnonzero(is_labelled), dataset.places
    numbers = positions if places is None else positions[places.numbers]
    return replace(dataset, places=Places(numbers, len(is_labelled), is_random=places is not None))


def warn_of_unrelated_classes(declarations: Sequence[Sequence[str]]) -> Iterator[str]:
    """Warn of two lists of equally many classes without a common name, unless a third one has names of both."""
    lists = {frozenset(name.casefold() for name in names): names for names in declarations if names}
    for one, other in combinations(lists, 2):
        if len(one) == len(other) and not any(names & one and names & other for names in lists):
            yield Topic.CLASSES.warning(
                f"one data set declares the classes {quote_names(lists[one])}, and another "
                f"{quote_names(lists[other])}, so they are all different classes; if they are the same, give them the "
                "same names in both, and otherwise declare all classes in one"
            )
            return


def join_classes(parts: Sequence[tuple[Sequence[str], Sequence[str]]]) -> tuple[list[str], dict[str, str]]:
    """Give each class one number. `parts` has the labels and the declared class names of each file.

    Returns the labels of all files as these numbers, and the name of each number. The first declaration gives the
    order. Files without one have either the names or the numbers of the classes.

    >>> join_classes([(["0", "1"], ["yes", "no"]), (["0"], ["no", "yes"]), (["yes"], [])])
    (['0', '1', '1', '0'], {'0': 'yes', '1': 'no'})
    """
    numbers: dict[str, str] = {}
    renumberings = []
    for _, names in parts:
        known = {name.casefold(): name for name in numbers if name not in names}
        spellings = (name if name in numbers else known.get(name.casefold(), name) for name in names)
        renumberings.append(
            {str(own): numbers.setdefault(name, str(len(numbers))) for own, name in enumerate(spellings)}
        )
    undeclared = {label for labels, names in parts if not names for label in labels}
    are_numbers = undeclared <= {*numbers.values()} and not undeclared <= numbers.keys()
    by_name = {} if are_numbers else numbers
    joined = [
        (renumbering or by_name).get(label, label)
        for (labels, _), renumbering in zip(parts, renumberings, strict=True)
        for label in labels
    ]
    return joined, {number: name for name, number in numbers.items()}


def as_agreed(labels: Sequence[str], names: Sequence[str], agreed: Collection[str]) -> list[str]:
    """Replace the numbers of a `ClassLabel` by its `names` if these are `agreed` classes, as the numbers may be too.

    >>> as_agreed(["1", "-1"], ["no", "yes"], ["yes", "no"]), as_agreed(["1", "-1"], ["no", "yes"], ["0", "1"])
    (['yes', '-1'], ['1', '-1'])
    """
    by_number = {str(number): name for number, name in enumerate(names)}
    if all(by_number[label] in agreed for label in by_number.keys() & labels):
        return [by_number.get(label, label) for label in labels]
    return [*labels]
