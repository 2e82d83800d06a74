"""A round waits for the GPU a few times, however many blocks, slices and tensors it has."""

from statistics import median

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from on_gpus import completed, counts_by_round, custom, events, needs_emulator
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.aggregation.weight_variances import measure_variances, rescale_weights
from fedgen.machine.device import MAX_ROW_RANGES, download, place_rows
from fedgen.parameters import Layout
from fedgen.server.rounds.exchange import collect_results, shared_wait

pytestmark = pytest.mark.usefixtures("one_gpu")


def normalised():
    return nn.Sequential(nn.Linear(8, 9000), nn.BatchNorm1d(9000), nn.Linear(9000, 2))  # two slices of a CPU


def data(clients):
    samples = TensorDataset(torch.randn(4 * clients, 8), torch.arange(4 * clients) % 2)
    return {"train": samples, "clients": clients, "partition": "iid"}


def attacked(rule, attack):
    return custom(
        data=data(7),
        model={"name": normalised},
        training={"block": 2, "steps": 1},
        federation={"rounds": 3, "evaluate_every": 9},
        byzantine={"clients": 2, "attack": attack},
        aggregation={"rule": rule, "f": 0 if rule == "mean" else 2},
        runtime={"checkpoint_every": 9},
    )


@pytest.mark.ci
@needs_emulator
@pytest.mark.parametrize(("rule", "waits"), [("mean", 2), ("flag", 3)])
def test_all_blocks_share_one_wait(rule, waits, tmp_path):
    """The others are for the distance from the honest mean, and for Flag's Gram matrix."""
    [counts] = counts_by_round(attacked(rule, "uniform"), tmp_path)
    assert counts["waits"] == waits


@pytest.mark.ci
@pytest.mark.parametrize("rule", ["mean", "flag"])
def test_sharing_a_wait_changes_no_result(rule, tmp_path, monkeypatch):
    experiment = attacked(rule, "garbage")

    def outcome(name):
        result = completed(fedgen.run(experiment, tmp_path / name))
        admitted = [event["clients"] for event in events(result) if event["event"] == "admitted"]
        return result.sha256, admitted, [*result.history["train_loss"]]

    together = outcome("together")
    assert 5 <= len(together[1][0]) < 7
    monkeypatch.setattr(shared_wait, "spare_gpu_bytes", lambda: 8_000_000)  # for two blocks
    assert outcome("in pairs") == together
    monkeypatch.setattr(collect_results, "shares_waits", lambda federation: False)
    assert outcome("singly") == together


@pytest.mark.ci
@needs_emulator
def test_updates_that_are_summed_wait_only_where_they_have_room(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_wait, "spare_gpu_bytes", lambda: 0)
    [counts] = counts_by_round(attacked("mean", "uniform"), tmp_path)
    assert counts["waits"] == 4 + 1


@pytest.mark.ci
@needs_emulator
def test_a_tick_of_gossip_waits_three_times(tmp_path):
    experiment = custom(
        data=data(8),
        training={"steps": 1, "keep_optimizer": True, "optimizer": {"name": "sgd", "momentum": 0.9}},
        federation={"mode": "gossip", "rounds": 12, "evaluate_every": 99},
        gossip={"topology": "ring", "clock": "events", "seed_agreement": False},
        virtual_time={"training_ticks": [1, 3], "tick_s": 1.0},
        aggregation={"wrappers": [{"name": "variance_correction", "policy": "paper"}]},
        runtime={"checkpoint_every": 99},
    )
    ticks = counts_by_round(experiment, tmp_path)[4:]  # a few of them also record CUDA graphs
    assert median(tick["waits"] for tick in ticks) <= 3
    assert median(tick["launches"] for tick in ticks) <= 80


@pytest.mark.ci
def test_a_download_keeps_shapes_and_types():
    table = torch.randn(3, 5)
    record = {"column": table[:, 1], "one": table[:1, 2], "others": (table > 0, table.sum().double(), table[:0].long())}
    on_gpu = table.cuda()
    others = (on_gpu > 0, table.sum().double().cuda(), on_gpu[:0].long())
    found = download({"column": on_gpu[:, 1], "one": on_gpu[:1, 2], "others": others})
    torch.testing.assert_close(found, record, rtol=0, atol=0)


@pytest.mark.ci
@given(st.lists(st.integers(0, 9), unique=True))
@example([*range(0, 4 * MAX_ROW_RANGES, 2)])
def test_rows_are_placed_as_by_indexing(places):
    places = torch.tensor(places, dtype=torch.int64)
    table, rows = torch.randn(4 * MAX_ROW_RANGES, 3), torch.randn(len(places), 3)
    on_gpu = table.cuda()
    place_rows(on_gpu, places, rows.cuda())
    table[places] = rows
    assert torch.equal(on_gpu.cpu(), table)


@pytest.mark.ci
def test_variances_are_measured_and_rescaled_as_on_the_host():
    layout = Layout({"first": (4, 6), "bias": (4,), "second": (2, 4)})
    models, factors = torch.randn(3, layout.size) + 0.5, (torch.rand(3, 2).double() + 0.5).numpy()
    on_gpu = models.cuda()
    assert measure_variances(on_gpu, layout) == pytest.approx(measure_variances(models, layout), rel=1e-4)
    rescale_weights(models, factors, layout)
    rescale_weights(on_gpu, factors, layout)
    torch.testing.assert_close(on_gpu.cpu(), models)
