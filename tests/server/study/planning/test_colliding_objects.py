"""Data sets that differ only in samples which their references do not hash are different cases of a study."""

from functools import partial

import numpy as np
import pytest
import torch
from studies import play_here
from torch.utils.data import Dataset, IterableDataset, TensorDataset

from fedgen import Experiment, Study, run, sweep
from fedgen.custom import objects
from fedgen.custom.object_names import check_unchanged, replace_objects_by_names
from fedgen.server.study.planning.colliding_objects import tell_apart

X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
TEST = TensorDataset(X, X.argmax(1))


class Noisy(Dataset):
    """The samples from 1 to `wrong` have another label. A reference reads the samples 0, 12 and 23."""

    reads = 0

    def __init__(self, wrong):
        self.wrong = wrong

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        Noisy.reads += 1
        return X[index], (X[index].argmax() + (0 < index <= self.wrong)) % 3


class Stream(IterableDataset):
    def __init__(self, wrong):
        self.samples = Noisy(wrong)

    def __iter__(self):
        return (self.samples[index] for index in range(len(X)))


def large_array(wrong):
    return TensorDataset(X, torch.arange(len(X)).clamp(max=wrong + 1)), np.arange(24).clip(max=wrong + 1)


def references(*values, key="data.dataset"):
    held = []
    return tell_apart([replace_objects_by_names(value, held, key) for value in values], held), held


@pytest.mark.parametrize("create", [Noisy, Stream, lambda wrong: {"train": Noisy(wrong), "test": TEST}, large_array])
def test_only_colliding_references_get_other_names(create, monkeypatch):
    monkeypatch.setattr("fedgen.custom.analysis.fingerprint.MAX_DATA_BYTES", 1)
    monkeypatch.setattr("fedgen.server.study.planning.all_samples.CHUNK_BYTES", 64)
    [alone], _ = references(create(1))
    assert references(create(2))[0] == [alone]
    (first, second, equal, other), _held = references(create(1), create(2), create(1), TEST)
    assert len({alone, first, second}) == 3
    assert (equal, [other]) == (first, references(TEST)[0])
    assert references(create(3), create(2), create(1))[0][1:] == [second, first]
    assert references(create(1), create(1))[0] == [alone, alone]


def test_a_data_set_that_is_listed_twice_is_not_read_in_full():
    data, Noisy.reads = Noisy(1), 0
    references({"train": data}, {"train": data})
    assert Noisy.reads == 6


def test_functions_that_hold_different_data_are_told_apart():
    names, _held = references(partial(max, Noisy(1)), partial(max, Noisy(2)), key="aggregation.rule")
    assert [objects.get(name).args[0].wrong for name in names] == [1, 2]
    check_unchanged("aggregation.rule", objects.lookup(names[0]))


@pytest.mark.release
@pytest.mark.parametrize("argument", ["list", "grid"])
def test_each_row_equals_its_run_alone(argument, tmp_path, monkeypatch):
    play_here(monkeypatch)
    monkeypatch.setattr(Study, "write", lambda self: None)
    data = {"train": Noisy(0), "test": TEST, "clients": 2, "partition": "iid"}
    experiment = Experiment(
        data=data, federation={"rounds": 1}, runtime={"backend": "serial"}, tracking={"report": False}
    )
    noisy = [Noisy(5), Noisy(10)]
    cases = {
        "list": [{"label": "clean"}, *({"label": f"{each.wrong} wrong", "data.train": each} for each in noisy)],
        "grid": {"data.dataset": [{"train": each, "test": TEST} for each in (Noisy(0), *noisy)]},
    }
    studies = [sweep(experiment, out=tmp_path / "study", **{argument: cases[argument]}) for _ in range(2)]
    alone = [run(experiment.replace(data={"train": Noisy(wrong)}), tmp_path / f"{wrong}") for wrong in (0, 5, 10)]
    losses = [result.metrics["loss"] for result in alone]
    assert len(set(losses)) == 3
    assert [[each.metrics["loss"] for each in study.runs] for study in studies] == [losses, losses]


@pytest.mark.release
@pytest.mark.parametrize("first_is_own", [False, pytest.param(True, marks=pytest.mark.release)])
def test_a_run_is_kept_when_its_data_set_begins_or_ceases_to_collide(first_is_own, tmp_path, monkeypatch):
    def losses(wrong_counts, out):
        data = [{"train": Noisy(wrong), "test": TEST} for wrong in wrong_counts]
        experiment = Experiment(
            data={"dataset": data[0] if first_is_own else "digits", "clients": 2, "partition": "iid"},
            federation={"rounds": 1},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )
        study = sweep(experiment, out=tmp_path / out, list=[{"data.dataset": each} for each in data])
        by_name = {each.folder.name: each.metrics["loss"] for each in study.runs}
        return [by_name[name] for name in study.index.asked]

    play_here(monkeypatch)
    monkeypatch.setattr(Study, "write", lambda self: None)
    expected = dict(zip((0, 5, 10), losses((0, 5, 10), "at once"), strict=True))
    seen = set()
    for wrong_counts in ([0], [0, 5], [5], [5, 0], [0], [10], [10, 5, 0]):
        assert losses(wrong_counts, "study") == [expected[wrong] for wrong in wrong_counts]
        seen.update(wrong_counts)
        assert len([*(tmp_path / "study/runs").iterdir()]) == len(seen)
