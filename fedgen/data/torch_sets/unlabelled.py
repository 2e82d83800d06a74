"""Gives the samples of a data set without labels the class 0, for methods that train a generator."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from torch.utils.data import Dataset

from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.data.torch_sets.records import TARGETS
from fedgen.data.torch_sets.splits import Split, Splits, is_indexed


class OneClass(Dataset[Any]):
    """The samples x, (x,) or records of a data set, with the label 0."""

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        sample = self.dataset[index]
        if isinstance(sample, Mapping):
            return {**sample, TARGETS[0]: 0}
        return sample[0] if isinstance(sample, tuple | list) else sample, 0


def with_one_class(splits: Splits) -> Splits:
    """Label the samples of all data sets if none of those for training has labels."""
    for dataset in splits.train.sets:
        if not is_indexed(dataset) or not len(dataset):
            return splits
        with RandomStates(dataset).borrow():  # reading a sample must not change the draws of its transforms
            if _has_label(dataset[0]):
                return splits

    def label(split: Split) -> Split:
        return replace(split, sets=tuple(map(OneClass, split.sets)))

    return replace(splits, train=label(splits.train), validation=label(splits.validation), test=label(splits.test))


def _has_label(sample: object) -> bool:
    if isinstance(sample, Mapping):
        return any(key in sample for key in TARGETS)
    return isinstance(sample, tuple | list) and len(sample) != 1
