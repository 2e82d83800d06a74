"""Joins the label columns of `datasets.Dataset`s by the class names of their `ClassLabel`s."""

from __future__ import annotations

from collections.abc import Sequence

from fedgen.custom import objects
from fedgen.custom.records import LabelledRecords
from fedgen.data.client_files import DataFile


def declared_classes(file: DataFile, column: str) -> Sequence[str]:
    """Return the class names of a `ClassLabel` column; none for any other column, or for a file."""
    records = objects.get(file.source) if isinstance(file.source, str) else None
    return records.class_names.get(column, ()) if isinstance(records, LabelledRecords) else ()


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
