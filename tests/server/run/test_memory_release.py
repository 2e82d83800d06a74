"""A finished run gives its memory back at once, and large files are written in blocks."""

import gc
import weakref

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import fedgen
from fedgen.contracts.dataset import Dataset
from fedgen.files import table_file


@pytest.fixture
def no_collection():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.ci
def test_a_loop_over_run_does_not_keep_the_data_of_each(tiny, tmp_path, monkeypatch, no_collection):
    loaded, check = [], Dataset.__post_init__
    monkeypatch.setattr(Dataset, "__post_init__", lambda data: loaded.append(weakref.ref(data)) or check(data))
    experiment = tiny(data={"train": TensorDataset(torch.rand(120, 4), torch.arange(120) % 3)})
    alive = []
    for seed in range(4):
        fedgen.run(experiment.replace(experiment={"seed": seed}), tmp_path / str(seed), progress=False)
        alive.append(sum(data() is not None for data in loaded))
    assert alive[-1] <= alive[1]


def test_a_csv_file_is_formatted_in_blocks(tmp_path, monkeypatch):
    table = {"a": np.arange(25), "b": np.linspace(0, 1, 25)}
    sizes, lines_of = [], table_file.lines_of
    monkeypatch.setattr(table_file, "CELLS_AT_ONCE", 20)
    monkeypatch.setattr(
        table_file, "lines_of", lambda rows, *rest: sizes.append(len(rows["a"])) or lines_of(rows, *rest)
    )
    with table_file.TableFile(tmp_path / "a.csv") as file:
        file.add(table)
    assert sizes == [10, 10, 5]
    assert (tmp_path / "a.csv").read_text() == lines_of(table)
