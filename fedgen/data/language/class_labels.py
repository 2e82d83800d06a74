"""Joins the label columns of `datasets.Dataset`s by the class names of their `ClassLabel`s."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.amounts import quote_names
from fedgen.basics.arrays import Array
from fedgen.custom import objects
from fedgen.custom.records import LabelledRecords
from fedgen.data.class_labels import MISSING_LABEL, check_labelled, warn_of_missing_labels
from fedgen.data.client_files import DataFile
from fedgen.data.language.text_columns import TextColumns
from fedgen.data.language.text_files import TextFiles
from fedgen.errors import SettingError


def declared_classes(file: DataFile, column: str) -> Sequence[str]:
    """Return the class names of a `ClassLabel` column; none for any other column, or for a file."""
    records = objects.get(file.source) if isinstance(file.source, str) else None
    return records.class_names.get(column, ()) if isinstance(records, LabelledRecords) else ()


def without_missing_labels(
    read: TextColumns, files: TextFiles, declared: Sequence[Sequence[str]]
) -> tuple[TextColumns, Array]:
    """Leave out the rows whose `ClassLabel` is missing, and return which rows bool[s] of the training files remain.

    `declared` are the class names of each file.
    """
    has_class_label = np.repeat([bool(names) for names in declared], read.file_rows)
    is_labelled = ~has_class_label | (np.array(read.cells[1]) != str(MISSING_LABEL))
    by_file = np.split(is_labelled, np.cumsum(read.file_rows)[:-1])
    for file, of_file in zip(files.train.files, by_file, strict=False):
        check_labelled(file.name, of_file)
    of_training, of_test = is_labelled[~read.facts.is_test], is_labelled[read.facts.is_test]
    check_labelled(files.test.name, of_test)
    warnings = *warn_of_missing_labels(files.train.name, of_training), *warn_of_missing_labels(files.test.name, of_test)
    labelled = replace(
        read,
        cells=[[*compress(column, is_labelled)] for column in read.cells],
        facts=read.facts.select(is_labelled),
        remarks=(*read.remarks, *warnings),
        file_rows=tuple(int(of_file.sum()) for of_file in by_file),
    )
    return labelled, of_training


def number_declared(
    training: Array, test: Array, where: str, names: Mapping[str, str], of_training: Sequence[Sequence[str]]
) -> tuple[tuple[str, ...], Tensor, Tensor]:
    """Return the numbers that occur among labels from `join_classes`, and the labels of both splits as their indices.

    Raises SettingError for a class that is neither among the training samples, nor in the lists `of_training`.
    """
    known = {name.casefold() for declared in of_training for name in declared}
    unseen = [names[number] for number in np.setdiff1d(test, training) if names[number].casefold() not in known]
    if unseen:
        raise SettingError(
            f"{where}: test samples have the classes {quote_names(unseen)}, and training samples "
            f"{quote_names(names[number] for number in np.unique(training))}; give the same classes the same names"
        )
    numbers, indices = np.unique(np.concatenate([training, test]).astype(np.int64), return_inverse=True)
    y, test_y = torch.from_numpy(indices).split([len(training), len(test)])
    return tuple(map(str, numbers)), y, test_y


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
