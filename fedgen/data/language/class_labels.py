"""Joins the label columns of `datasets.Dataset`s and Parquet files by the class names of their `ClassLabel`s."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.amounts import quote_names
from fedgen.basics.arrays import Array
from fedgen.basics.reading_rules import ReadingRules
from fedgen.custom import objects
from fedgen.custom.records import LabelledRecords
from fedgen.data.class_labels import MISSING_LABEL, check_labelled, warn_of_missing_labels
from fedgen.data.client_files import DataFile
from fedgen.data.language.text_columns import TextColumns
from fedgen.data.language.text_files import TextFiles
from fedgen.errors import SettingError
from fedgen.files.parquet import class_names_in


def declared_classes(file: DataFile, column: str, reading: int) -> Sequence[str]:
    """Return the class names of a `ClassLabel` column, and none for any other column."""
    if not isinstance(file.source, str):
        return class_names_in(file.source, column) if ReadingRules(reading).follows_text_parquet_labels else ()
    records = objects.get(file.source)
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
