"""Data sets of tensors are copied at once, to the same arrays as if they were read sample by sample."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import ConcatDataset, Subset, TensorDataset, random_split

from fedgen import Experiment, load_data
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


DTYPES = st.sampled_from([torch.uint8, torch.float16, torch.float32, torch.float64])


@st.composite
def nested_images(draw, kind, depth=3):
    """Draw a data set of images, with the values[s, 1, 4, 4] that training must get."""
    form = draw(st.sampled_from(["tensors", "subset", "joined"])) if depth else "tensors"
    if form == "tensors":
        generator = torch.Generator().manual_seed(draw(st.integers(0, 99)))
        pixels, dtype = torch.randint(256, (draw(st.integers(2, 5)), 1, 4, 4), generator=generator), draw(DTYPES)
        x = (pixels if dtype == torch.uint8 else pixels / 255).to(dtype)
        return kind(x, torch.arange(len(x)) % 2), pixels / 255
    if form == "joined":
        parts, values = zip(*draw(st.lists(nested_images(kind, depth - 1), min_size=1, max_size=3)), strict=True)
        return ConcatDataset(parts), torch.cat(values)
    parent, values = draw(nested_images(kind, depth - 1))
    rows = draw(st.lists(st.integers(-len(values), len(values) - 1), min_size=1, max_size=6))
    return Subset(parent, draw(st.sampled_from([list, np.array, torch.tensor]))(rows)), values[rows]


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("small_bytes", [0, imported.SMALL_BYTES], ids=["large", "small"])
@pytest.mark.parametrize("kind", [TensorDataset, OneByOne])
@settings(max_examples=25)
@given(data=st.data())
def test_bytes_become_fractions_in_any_nesting_and_beside_any_floats(kind, small_bytes, data):
    both_classes = kind(torch.zeros(2, 1, 4, 4, dtype=data.draw(DTYPES)), torch.arange(2)), torch.zeros(2, 1, 4, 4)
    clients, values = zip(*data.draw(st.lists(nested_images(kind), min_size=1, max_size=3)), both_classes, strict=True)
    test, test_values = data.draw(nested_images(kind))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(imported, "SMALL_BYTES", small_bytes)
        loaded = load_data(Experiment(data={"train": [*clients], "test": test, "standardise": False}, model="logistic"))
    torch.testing.assert_close(loaded.x[:].float(), torch.cat(values), atol=1e-3, rtol=0)
    torch.testing.assert_close(loaded.test_x[:].float(), test_values, atol=1e-3, rtol=0)


@pytest.mark.parametrize(("reading", "small_bytes", "brightest"), [(5, 0, 1), (6, 0, 255), (6, 2**20, 255)])
def test_a_stored_run_keeps_the_scale_of_its_bytes(monkeypatch, reading, small_bytes, brightest):
    monkeypatch.setattr(imported, "SMALL_BYTES", small_bytes)
    clients = [TensorDataset(x, Y[:6]) for x in (torch.zeros(6, 1, 4, 4), torch.full((6, 1, 4, 4), 255).byte())]
    experiment = Experiment(data={"train": clients, "standardise": False}, model="logistic")
    dataset = experiment.data.dataset.model_dump() | {"reading": reading}
    assert load_data(experiment.replace(data={"dataset": dataset})).x[:].max() == brightest


def test_a_subset_of_a_subset_looks_up_only_its_own_rows():
    class Counted(list):
        reads = 0

        def __getitem__(self, index):
            Counted.reads += 1
            return super().__getitem__(index)

    clients = random_split(Subset(WHOLE, Counted(range(300))), [10] * 30)
    assert len(copy_tensors(ConcatDataset(clients))[0]) == Counted.reads == 300


class ScalesItself(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x.flatten(1) / 255)


def test_a_module_that_takes_bytes_gets_them_unscaled_beside_floats():
    white = torch.full((6, 1, 4, 4), 255.0)
    floats, of_bytes = TensorDataset(white, Y[:6]), TensorDataset(white.byte(), Y[:6])
    data = {"train": [floats, of_bytes], "test": of_bytes, "standardise": False}
    loaded = load_data(Experiment(data=data, model={"name": ScalesItself(16, 3)}))
    assert loaded.x[:].min() == loaded.test_x[:].min() == 255
