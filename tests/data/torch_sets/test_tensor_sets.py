"""Data sets of tensors are copied at once, to the same arrays as if they were read sample by sample."""

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset, random_split

from fedgen.data.torch_sets import imported
from fedgen.data.torch_sets.tensor_sets import copy_tensors
from fedgen.errors import SettingError
from fedgen.federation import Federation

X, Y = torch.arange(1200.0).reshape(4, 300).T, torch.arange(300) % 3
WHOLE = TensorDataset(X, Y)


class Doubling(TensorDataset):
    def __getitem__(self, index):
        return 2 * X[index], Y[index]


COPIED = {
    "whole": WHOLE,
    "split": random_split(WHOLE, [0.7, 0.3], torch.Generator().manual_seed(0))[0],
    "nested": Subset(Subset(WHOLE, range(5, 90)), torch.tensor([3, -1, 3])),
    "joined": ConcatDataset([Subset(WHOLE, np.array([4, 2])), TensorDataset(X.double(), Y.int()), Subset(WHOLE, [])]),
}
READ = {
    "subclass": Subset(Doubling(X, Y), [1]),
    "three tensors": TensorDataset(X, Y, Y),
    "other shapes": ConcatDataset([WHOLE, TensorDataset(X[:, :2], Y)]),
    "bfloat16": TensorDataset(X.bfloat16(), Y),
    "empty": TensorDataset(X[:0], Y[:0]),
    "beyond the end": Subset(WHOLE, [300]),
}


@pytest.mark.parametrize("data", COPIED.values(), ids=COPIED)
def test_the_copies_equal_the_stacked_samples(data):
    for place, (copied, source) in enumerate(zip(copy_tensors(data), (X, Y), strict=True)):
        expected = np.stack([np.asarray(data[index][place]) for index in range(len(data))])
        np.testing.assert_array_equal(copied, expected, strict=True)
        assert copied.flags.c_contiguous
        assert not np.shares_memory(copied, source.numpy())


@pytest.mark.parametrize("data", READ.values(), ids=READ)
def test_other_data_sets_are_left_to_the_reader(data):
    assert copy_tensors(data) is None


def test_a_run_reads_few_single_samples(tiny, monkeypatch):
    data = TensorDataset(X.repeat(20, 1), Y.repeat(20))
    reads, read = [], TensorDataset.__getitem__
    monkeypatch.setattr(TensorDataset, "__getitem__", lambda data, index: reads.append(index) or read(data, index))
    federation = Federation(tiny(data={"train": data, "test": WHOLE}))
    assert len(federation.dataset.y) == len(data)
    assert len(reads) < len(data) / 10


IMAGES = {
    "floats": torch.linspace(0, 1, 1000 * 64, dtype=torch.float64).reshape(1000, 1, 8, 8),
    "bytes, channels last": (torch.arange(1000 * 192) % 251).to(torch.uint8).reshape(1000, 8, 8, 3),
}


class OneByOne(TensorDataset):
    """A subclass, which is read sample by sample."""


@pytest.mark.parametrize("images", IMAGES.values(), ids=IMAGES)
def test_many_images_are_copied_to_the_same_data(images, tiny, monkeypatch):
    monkeypatch.setattr(imported, "SMALL_BYTES", 2**16)
    labels = torch.arange(len(images)) % 3
    reads, read = [], TensorDataset.__getitem__
    monkeypatch.setattr(TensorDataset, "__getitem__", lambda data, index: reads.append(index) or read(data, index))

    def load(kind):
        return Federation(tiny(data={"train": kind(images, labels), "test": kind(images[:30], labels[:30])})).dataset

    copied = load(TensorDataset)
    assert len(reads) < len(images) / 4
    expected = load(OneByOne)
    assert torch.equal(copied.x[:], expected.x[:])
    assert torch.equal(copied.y, expected.y)


def test_a_missing_value_among_many_images_is_named(tiny, monkeypatch):
    monkeypatch.setattr(imported, "SMALL_BYTES", 2**16)
    images = IMAGES["floats"].clone()
    images[501, 0, 2, 2] = torch.nan
    with pytest.raises(SettingError, match="sample 501 holds NaN"):
        Federation(tiny(data={"train": TensorDataset(images, torch.arange(len(images)) % 3)}))
