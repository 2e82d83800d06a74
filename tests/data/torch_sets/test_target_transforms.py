"""Class names follow a data set's `target_transform`, or are dropped."""

import pytest
import torch
from torch.utils.data import Dataset, Subset

from fedgen import Experiment
from fedgen.federation.data.reading import read_dataset


class Letters(Dataset):
    """Like torchvision's EMNIST, it has labels from 1."""

    def __init__(self, target_transform, classes=("N/A", "a", "b", "c", "d")):
        self.targets = 1 + torch.arange(40) % 4
        self.target_transform = target_transform
        self.classes = list(classes)

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return torch.full((3,), float(index)), self.target_transform(int(self.targets[index]))


def from_zero(label):
    return label - 1


def reverse(label):
    return {1: 3, 2: 2, 3: 1, 4: 0}[label]


def merge(label):
    return label % 2


def read(data):
    return read_dataset(Experiment(data={"train": Subset(data, range(32)), "test": data, "clients": 10}))


@pytest.mark.parametrize(("transform", "names"), [(from_zero, "abcd"), (reverse, "dcba"), (merge, "01")])
def test_each_label_has_the_name_of_its_class_or_its_number(transform, names):
    dataset = read(Letters(transform))
    assert dataset.classes == tuple(names)
    assert any("target_transform" in remark for remark in dataset.remarks) == (transform is merge)


def test_names_that_describe_the_transformed_labels_stay():
    assert read(Letters(merge, classes=["even", "odd"])).classes == ("even", "odd")


def test_a_stored_run_still_recognises_its_data(monkeypatch):
    corrected = read(Letters(from_zero))
    monkeypatch.setattr("fedgen.data.torch_sets.imported.follow_target_transforms", lambda *_: None)
    stored = read(Letters(from_zero))
    assert stored.classes != corrected.classes
    assert stored.sha256 == corrected.sha256
