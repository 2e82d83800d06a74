"""Readers in a process that has initialised CUDA, and in Ray workers with GPUs."""

from pathlib import Path

import pytest
import torch
from on_gpus import completed, custom, needs_two_gpus, notes
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, default_collate, get_worker_info

from fedgen.clients import readers
from fedgen.clients.reader_process import Packed
from fedgen.server.pools.pool import SHARE

pytestmark = [pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]


class Noisy(Dataset):
    def __init__(self, folder, device="cpu"):
        self.marker, self.offset = Path(folder, "read"), torch.ones(8, device=device)

    def __len__(self):
        return 48

    def __getitem__(self, index):
        if get_worker_info() is not None:
            self.marker.touch()
        return self.offset + torch.randn(8).to(self.offset.device), index % 2


def compute_loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def collate_on_gpu(samples):
    return [each.cuda() for each in default_collate(samples)]


def experiment(folder, count, device="cpu", data=(), training=(), **runtime):
    sets = {"train": [Noisy(folder, device) for _ in range(3)], "test": Noisy(folder, device), **dict(data)}
    return custom(data=sets, training={"block": 1, **dict(training)}, runtime={"loader_workers": count, **runtime})


CUSTOM = {"compute_loss": compute_loss}


@pytest.mark.ci
@pytest.mark.usefixtures("one_gpu")
@pytest.mark.parametrize(
    "tables", [{}, {"training": CUSTOM}, {"training": CUSTOM, "data": {"collate": collate_on_gpu}}]
)
def test_readers_give_pinned_batches_for_the_same_result(tables, tmp_path, run_in, monkeypatch):
    pinned, value = [], Packed.value
    monkeypatch.setattr(Packed, "value", lambda packed: pinned.append(packed.buffer.is_pinned()) or value(packed))
    alone, result = (completed(run_in(experiment(tmp_path, count, **tables), str(count))) for count in (0, 2))
    assert result.sha256 == alone.sha256
    assert len(pinned) >= 18
    assert all(pinned)


@pytest.mark.ci
@pytest.mark.usefixtures("one_gpu")
@pytest.mark.parametrize(("count", "note"), [("auto", "holds GPU tensors"), (1, "failed 3 times")])
def test_a_data_set_of_gpu_tensors_is_read_in_the_training_process(count, note, tmp_path, run_in, monkeypatch):
    for name, value in {"SLOW_BATCH_S": 0, "SLOW_SHARE": 0, "START_S": {"fork": 0}}.items():
        monkeypatch.setattr(readers, name, value)
    monkeypatch.setattr(SHARE, "cores", 4)
    alone, result = (
        completed(run_in(experiment(tmp_path, each, "cuda", training=CUSTOM), str(each))) for each in (0, count)
    )
    assert result.sha256 == alone.sha256
    assert note in " ".join(notes(result))
    assert (tmp_path / "read").exists() == (count == 1)


@pytest.mark.release
@needs_two_gpus
@pytest.mark.parametrize("transport", ["object_store", "collective"])
@pytest.mark.usefixtures("no_note_on_slow_reading")
def test_ray_workers_on_gpus_have_readers(transport, tmp_path, run_in):
    runtime = {"backend": "ray", "workers": 2, "transport": transport}
    alone, result = (
        completed(run_in(experiment(tmp_path, count, training=CUSTOM, **runtime), str(count))) for count in (0, 1)
    )
    assert result.sha256 == alone.sha256
    assert (tmp_path / "read").exists()
    assert "loader_workers" not in " ".join(notes(result))
