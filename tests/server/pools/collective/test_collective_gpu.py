"""The collective transport on the mock GPU, with ranks that are forks: its hashes, and what reaches the host."""

import json
import os
import re
import signal
from dataclasses import dataclass
from itertools import count

import forked_group
import pytest
import torch
from cases import in_ci
from data_path_cases import CASES, GGEUR, MODEL, experiment
from forked_group import forking
from torch.utils._python_dispatch import _get_current_dispatch_mode
from tracer import Counts, Tracer

from fedgen import Observer, run
from fedgen.exhibits import Text
from fedgen.methods.sgd import LocalSgd
from fedgen.server.cli import main
from fedgen.server.doctor import collective as exchange_doctor
from fedgen.server.doctor import gpu as gpu_doctor
from fedgen.server.doctor import transfer as transfer_doctor
from fedgen.server.doctor.gpu import GpuReport
from fedgen.server.rounds.collective import rank_commands

ON_GPU = {"training": {"device": "cuda"}}
SMALL = {"model": {"name": "mlp", "hidden": [8]}, "aggregation": {"slice": 128}, "federation": {"rounds": 2}}


@pytest.fixture
def groups(monkeypatch):
    return forking(monkeypatch.setattr)


@pytest.mark.ci
@pytest.mark.release(unless=["gossip under ALIE with churn"])
@pytest.mark.usefixtures("brief_features")
@pytest.mark.parametrize(
    "case", in_ci([*CASES, "ggeur"], "fedsyn", "buffer with state and a rule", "spsa", "gossip under ALIE with churn")
)
def test_three_gpus_have_the_hash_of_one(case, groups, gpu, tmp_path):
    changes = [SMALL, ON_GPU, *CASES.get(case, [GGEUR])]
    alone = run(experiment(changes, backend="serial"), tmp_path / "alone")
    spread = run(experiment(changes, transport="collective", workers=3), tmp_path / "spread")
    assert (spread.sha256, spread.client_sha256) == (alone.sha256, alone.client_sha256)


@pytest.mark.release
@pytest.mark.parametrize("case", ["mean", "median under ALIE", "gossip"])
def test_gloo_gives_the_same_hash_without_nccl(case, groups, gpu, tmp_path, monkeypatch):
    monkeypatch.setattr(forked_group, "MockNccl", None)
    changes = [SMALL, ON_GPU, *CASES[case], {"data": {"clients": 6}}]
    alone = run(experiment(changes, backend="serial"), tmp_path / "alone")
    spread = run(experiment(changes, transport="collective", collective_backend="gloo", workers=3), tmp_path / "spread")
    assert spread.sha256 == alone.sha256


def report_items(result):
    return [json.loads(line) for line in (result.folder / "exhibits.jsonl").read_text().splitlines()]


@pytest.mark.release
@pytest.mark.usefixtures("brief_features")
@pytest.mark.parametrize("case", ["fedsyn", "gossip of GANs"])
def test_the_report_of_a_gan_leaves_the_group_intact(case, groups, gpu, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgen.fedsyn.evaluation.samples_to_search", lambda shape: 100)
    changes = [ON_GPU, *CASES[case], {"data": {"clients": 2}, "federation": {"rounds": 2, "evaluate_every": 1}}]
    alone, spread = (
        run(experiment(changes, **runtime).replace(tracking={"report": True}), tmp_path / name)
        for name, runtime in {
            "alone": {"backend": "serial"},
            "spread": {"transport": "collective", "workers": 2},
        }.items()
    )
    assert spread.sha256 == alone.sha256
    assert report_items(spread) == report_items(alone)
    assert "retried" not in (spread.folder / "events.jsonl").read_text()


def device_of_learner(learner, tensors):
    return f"{learner.device.type} {tensors['model'].device.type}"


@dataclass(frozen=True, kw_only=True)
class ReportingDevice(LocalSgd):
    def exhibits(self, state, context):
        return [Text("device", "The device", context.on_gpu(device_of_learner, state))]


@pytest.mark.release
@pytest.mark.parametrize("hidden", [1, 256], ids=["state on the coordinator", "state on the ranks"])
def test_a_rank_that_dies_during_the_report_loses_no_round(hidden, groups, gpu, tmp_path, monkeypatch):
    call, calls = forked_group.ForkedGroup.call, count()

    def call_and_kill(group, function, *arguments, **options):
        if function is rank_commands.call_on_gpu and next(calls) == 1:
            os.kill(group._pids[1], signal.SIGKILL)
        return call(group, function, *arguments, **options)

    monkeypatch.setattr(forked_group.ForkedGroup, "call", call_and_kill)
    changes = {
        "data": {"clients": 2},
        "model": {"name": "mlp", "hidden": [hidden]},
        "training": {"device": "cuda", "method": ReportingDevice},
        "federation": {"rounds": 3, "evaluate_every": 1},
    }
    result = run(experiment([changes], transport="collective", workers=2).replace(tracking={"report": True}), tmp_path)
    assert [record.round for record in result.records] == [0, 1, 2]
    devices = [(item["round"], item["text"]) for item in report_items(result) if item["name"] == "device"]
    assert devices == [(round, f"{gpu.type} {gpu.type}") for round in range(3)]


def count_copies(rank):
    """Return each rank's bytes between host and GPU since the last call."""
    counting = _get_current_dispatch_mode()._open
    counts = counting.pop() if counting else Counts()
    counting.append(Counts())
    return rank.link.gather("copies", (counts.downloaded, counts.uploaded))


@pytest.mark.release
@pytest.mark.parametrize("case", ["mean", "flag", "gossip"])
def test_updates_stripes_and_models_stay_on_the_gpus(case, groups, tmp_path):
    copies = []

    class Counting(Observer):
        def round(self, record):
            copies.append(groups[0].call(count_copies))

    changes = [ON_GPU, *CASES[case], {"data": {"clients": 6}, "federation": {"rounds": 3, "evaluate_every": 3}}]
    changes.append({"aggregation": {"slice": 1 << 15}})
    with Tracer():
        run(
            experiment(changes, transport="collective", workers=3, checkpoint_every=3), tmp_path, observers=[Counting()]
        )
    downloaded, uploaded = map(max, zip(*copies[1], strict=True))
    assert 0 < downloaded < 0.1 * MODEL  # of two updates per rank; most of it is the checksum
    assert uploaded < 0.1 * MODEL


class Damaging(forked_group.MockNccl):
    """Changes the bits of larger messages than those of a connection's trial."""

    def alltoall_base(self, received, *arguments):
        work = self.__getattr__("alltoall_base")(received, *arguments)
        work.wait()
        if received.dtype == torch.uint8:
            received[6::8] ^= 1
        return work


@pytest.mark.release
@pytest.mark.parametrize("is_faulty", [False, True])
def test_the_doctor_compares_both_backends_and_writes_a_file(is_faulty, groups, gpu, monkeypatch, capsys, tmp_path):
    if is_faulty:
        monkeypatch.setattr(forked_group, "MockNccl", Damaging)
    monkeypatch.setattr(gpu_doctor, "examine_gpus", lambda address: [GpuReport("GPU", "mock", ())] * 2)
    monkeypatch.setattr("fedgen.server.doctor.workflows.WORKFLOWS", {})
    monkeypatch.setattr(exchange_doctor, "CASES", {"mean": {"federation": {"cohort": 2, "rounds": 1}}})
    monkeypatch.setattr(transfer_doctor, "TRANSFER_BYTES", 2_000_000)
    monkeypatch.setattr(transfer_doctor, "LOSS_AFTER_S", 0.05)
    assert main(["doctor", "--gpu", "--out", str(tmp_path / "doctor.json")]) == is_faulty
    text, found = capsys.readouterr().out, json.loads((tmp_path / "doctor.json").read_text())
    passed = {"nccl": not is_faulty, "gloo": True}
    assert {check["backend"]: check["same_hash"] for check in found["exchange"]} == passed
    assert {check["backend"]: check["recovered"] for check in found["transfers"]} == passed
    assert re.search(r"gloo, transfer of 2.0 MB: [\d.]+ \w?B/s in each direction", text)
    assert ("nccl, transfer of 2.0 MB: FAILED; a transfer delivered wrong values" in text) == is_faulty
