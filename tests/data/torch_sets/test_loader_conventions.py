"""The conventions of `torch.utils.data`: `drop_last`, `__getitems__`, chained and endless streams, and autocast."""

from collections import deque
from dataclasses import make_dataclass
from itertools import count

import numpy as np
import pytest
import torch
from messages import missing
from plain_fedavg import cross_entropy_of, experiment_of, samples
from torch import nn
from torch.utils.data import ChainDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from fedgen import SettingError
from fedgen.federation import Federation
from fedgen.files.iterables import limiting_streams, read_stream
from fedgen.training.learner import planned_steps

CLIENTS, TEST = samples((12, 9, 8))


def linear():
    return nn.Linear(4, 3)


def experiment(**tables):
    return experiment_of(linear, CLIENTS, TEST, **tables)


SIZES = []


def recording_loss(model, batch):
    SIZES.extend([len(batch[1])] * model.training)
    return cross_entropy_of(model, batch)


def recording_fit(model, loader, context):
    sizes = [len(y) for _ in range(context.epochs) for _, y in loader]
    assert len(sizes) == context.epochs * len(loader)
    SIZES.extend(sizes)


@pytest.mark.ci
@pytest.mark.parametrize("training", [{"compute_loss": recording_loss}, {"fit": recording_fit}])
def test_drop_last_gives_the_batch_sizes_of_a_data_loader(training, run_in):
    federation = {"rounds": 1}
    run_in(experiment(training={"batch_size": 5, "drop_last": True, **training}, federation=federation))
    loaders = [DataLoader(TensorDataset(*client), 5, drop_last=True) for client in CLIENTS]
    plain = [len(y) for loader in loaders for _ in range(2) for _, y in loader]
    assert SIZES[-len(plain) :] == plain == [5] * 8


@pytest.mark.parametrize("length", [{"epochs": 3}, {"epochs": None, "steps": 5}])
def test_drop_last_leaves_out_other_samples_in_each_epoch_and_is_planned(length):
    federation = Federation(experiment(training={"batch_size": 5, "drop_last": True, **length}))
    trainer = federation.learner.trainer
    block = federation.block(torch.arange(3), federation.method.initial_state(0)["model"], {}, 0)
    batches = trainer.batches(block)
    assert {*batches.sizes.ravel()} <= {0, 5}
    assert len(np.unique(batches.index[0, :2, :5])) == 10 < len(np.unique(batches.index[0, :5, :5]))
    assert planned_steps(trainer, block.counts).tolist() == batches.steps.tolist()


def test_drop_last_is_refused_if_a_client_would_not_train():
    with pytest.raises(SettingError) as raised:
        Federation(experiment(training={"batch_size": 9, "drop_last": True}))
    assert not missing(str(raised.value), "training.drop_last", "client 2", "batch size to 8")


class OnlyBatches(Dataset):
    def __init__(self, x, y):
        self.x, self.y = x, y

    def __len__(self):
        return len(self.y)

    def __getitems__(self, indices):
        return {0: self.x[indices], 1: self.y[indices], "names": [*map(str, indices)]}


class Batches(OnlyBatches):
    def __getitem__(self, index):
        return self.x[index], self.y[index]

    def __getitems__(self, indices):
        return [self.x[indices], self.y[indices]]


def subset_of_batches(x, y):
    return Subset(Batches(x, y), range(len(y)))


def unchanged(batch):
    return batch


@pytest.mark.ci
@pytest.mark.release(unless=["OnlyBatches-unchanged"])
@pytest.mark.parametrize(
    ("kind", "collate"),
    [(Batches, unchanged), (Batches, None), (OnlyBatches, unchanged), (subset_of_batches, unchanged)],
)
def test_getitems_may_return_a_batch(kind, collate, run_in):
    """Batches of two have the length of (x, y), and one test batch has samples of two clients."""

    def result(kind, collate, name):
        tests = [kind(*(part[own] for part in TEST)) for own in (slice(3), slice(3, 6), slice(6, 10))]
        data = {"train": [kind(*client) for client in CLIENTS], "test": tests, "collate": collate}
        return run_in(experiment(data=data, training={"compute_loss": cross_entropy_of, "batch_size": 2}), name)

    assert result(kind, collate, "batches").metrics == result(TensorDataset, None, "samples").metrics


class Stream(IterableDataset):
    def __init__(self, x, y):
        self.x, self.y = x, y

    def __iter__(self):
        return zip(self.x, self.y, strict=True)


@pytest.mark.release
@pytest.mark.parametrize("training", [{}, {"compute_loss": cross_entropy_of}])
def test_a_chain_of_streams_trains_as_its_samples_do(training, run_in):
    def chained(x, y):
        return ChainDataset([Stream(x[:4], y[:4]), Stream(x[4:], y[4:])])

    data = {"train": [chained(*client) for client in CLIENTS], "test": chained(*TEST)}
    plain = run_in(experiment(training=training), "plain")
    assert run_in(experiment(data=data, training=training)).metrics == plain.metrics


class Endless(IterableDataset):
    def __init__(self, sample):
        self.sample = sample

    def __iter__(self):
        for number in count():
            assert number < 40_000, "the limit was passed"
            yield self.sample, number % 2


@pytest.mark.ci
@pytest.mark.release(unless=["sample1"])
@pytest.mark.parametrize("sample", [torch.zeros(4), {"a": np.zeros(999)}, [0.5] * 99, "a"])
def test_an_endless_stream_is_refused_at_the_limit(sample, run_in):
    with pytest.raises(SettingError) as raised:
        run_in(experiment(data={"train": [Endless(sample)] * 3}, runtime={"stream_limit_mb": 2}))
    assert not missing(str(raised.value), "memory", "runtime.stream_limit_mb = 2")


@pytest.mark.parametrize(
    "holding",
    [make_dataclass("Slotted", ["x"], slots=True), lambda x: deque([x]), lambda x: {x}],
    ids=["slots", "deque", "set"],
)
def test_the_limit_counts_tensors_in_any_container(holding):
    with limiting_streams(3.5), pytest.raises(SettingError, match="after 4 samples"):
        read_stream("stream", [holding(torch.zeros(2**18))] * 9)


@pytest.mark.ci
def test_the_limit_counts_the_streams_of_all_clients_and_can_be_raised():
    wide = [Stream(torch.zeros(len(y), 2**14), y) for _, y in CLIENTS]  # 0.5 to 0.8 MiB
    tables = {"data": {"train": wide, "test": wide[0]}, "model": {"name": "logistic"}}
    with pytest.raises(SettingError, match="stream_limit_mb"):
        Federation(experiment(**tables, runtime={"stream_limit_mb": 1}))
    assert Federation(experiment(**tables, runtime={"stream_limit_mb": 3})).counts.tolist() == [12, 9, 8]


def in_float32(value):
    assert (torch.ones(1, 1) @ torch.ones(1, 1)).dtype == torch.float32
    return value


class Filtered(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return in_float32(torch.rand(1, 4, 4)), index % 2


def reading_fit(model, loader, context):
    assert [*loader]
    assert loader.dataset[0]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("data", "training"),
    [
        ({"augment": [in_float32]}, {}),
        ({"augment": [in_float32]}, {"fit": reading_fit}),
        (
            {"collate": lambda batch: in_float32(torch.utils.data.default_collate(batch))},
            {"compute_loss": cross_entropy_of},
        ),
    ],
)
def test_transforms_run_outside_autocast(data, training, run_in):
    tables = {
        "data": {"train": [Filtered()] * 3, "test": Filtered(), **data},
        "model": {"name": nn.Sequential(nn.Flatten(), nn.Linear(16, 2))},
        "training": {"precision": "bf16", **training},
    }
    assert run_in(experiment(**tables)).state == "completed"
