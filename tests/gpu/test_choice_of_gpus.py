"""A run takes the GPU that the user has chosen, and a study gives each run its own."""

import os
from collections import defaultdict

import pytest
import torch
from on_gpus import completed, custom, needs_two_gpus, train

import fedgen

pytestmark = needs_two_gpus


@pytest.mark.ci
@pytest.mark.parametrize(
    ("current", "device"), [(1, "cuda"), (1, "auto"), (1, torch.device("cuda")), (0, "cuda:1"), (0, torch.device(1))]
)
def test_a_run_leaves_the_other_gpu_alone(current, device, run_in):
    def fit(model, loader, context):
        assert torch.zeros(1).cuda().device == context.device == torch.device("cuda", 1)
        train(model, loader, context)

    torch.cuda.init()
    before = torch.cuda.memory_stats(0).get("allocation.all.allocated", 0)
    with torch.cuda.device(current):
        completed(run_in(custom(device, training={"fit": fit}), "fit"))
        completed(run_in(custom(device), "graphs"))
        assert torch.cuda.current_device() == current
    assert torch.cuda.memory_stats(0).get("allocation.all.allocated", 0) == before


@pytest.mark.ci
def test_runs_on_one_gpu_after_the_other_capture_their_own_streams(run_in, monkeypatch):
    """torch's default stream for captures belongs to the GPU that needed it first."""
    captured = []
    begin = torch.cuda.CUDAGraph.capture_begin

    def capture_begin(graph, *arguments, **options):
        captured.append(torch.cuda.current_stream().device.index)
        begin(graph, *arguments, **options)

    monkeypatch.setattr(torch.cuda.CUDAGraph, "capture_begin", capture_begin)
    hashes = set()
    for gpu in (1, 0):
        captured.clear()
        experiment = custom(f"cuda:{gpu}", training={"engine": "vmap"})
        hashes.add(completed(run_in(experiment, f"gpu{gpu}")).sha256)
        assert set(captured) == {gpu}
    assert len(hashes) == 1


@pytest.mark.ci
def test_a_gpu_that_does_not_exist_is_refused(run_in):
    with pytest.raises(fedgen.SettingError, match="cuda:99"):
        run_in(custom("cuda:99"))


RECORDING = """
import os
from pathlib import Path

import torch


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        if x.is_cuda:
            uuid = torch.cuda.get_device_properties(x.device).uuid
            Path(__file__).with_name(f"{os.getpid()}_{uuid}.seen").touch()
        return super().forward(x.flatten(1))
"""

STUDIES = {
    "sweep": lambda experiment, out: fedgen.sweep(experiment, out=out, seeds=4),
    "sweep_of_two_at_once": lambda experiment, out: fedgen.sweep(experiment, out=out, seeds=4, runs_at_once=2),
    "stress": lambda experiment, out: fedgen.stress(experiment, out=out, rules=["median"], attacks=["alie"], seeds=2),
}


@pytest.mark.release
@pytest.mark.parametrize(
    "kind", ["sweep", *(pytest.param(kind, marks=pytest.mark.release) for kind in ("sweep_of_two_at_once", "stress"))]
)
def test_each_process_of_a_study_has_its_own_gpu(kind, tiny, user_module, tmp_path):
    user_module("recording_gpus", RECORDING)
    tables = {"model": {"name": "recording_gpus:Net"}, "training": {"device": "cuda"}, "runtime": {"backend": "auto"}}
    STUDIES[kind](tiny(**tables, federation={"cohort": 1.0}, byzantine={"clients": 2}), tmp_path / "study")
    used = defaultdict(list)
    for file in tmp_path.glob("*.seen"):
        process, gpu = file.stem.split("_")
        used[int(process)].append(gpu)
    used.pop(os.getpid(), None)  # it may try the model
    assert all(len(gpus) == 1 for gpus in used.values())
    assert len({gpu for [gpu] in used.values()}) >= 2


@pytest.mark.release
def test_the_process_backend_gives_the_hash_of_one_process_or_is_refused(tiny, run_in):
    training = {"device": "cuda", "block": 2}
    serial = run_in(tiny(training=training), "serial")
    try:
        outcome = run_in(tiny(training=training, runtime={"backend": "processes", "workers": 2})).sha256
    except fedgen.SettingError as error:
        outcome = str(error)
    assert outcome == serial.sha256 or "runtime.backend" in outcome
