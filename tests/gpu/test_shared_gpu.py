"""Small runs of a study share a GPU, and end with the hashes that they have alone."""

import json
import subprocess
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from on_gpus import custom, events, python
from paths import HELPERS

import fedgen
from fedgen.federation import Federation
from fedgen.machine.device import OutOfMemory, gpu_errors
from fedgen.machine.gpu_shortage import on_gpu_shortage
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.pools.on_ray.ray_workers import CONTEXT_BYTES
from fedgen.server.run.memory_report import planned_gpu_bytes
from fedgen.server.study.execution import concurrency, gpu_sharing

pytestmark = pytest.mark.usefixtures("one_gpu")

GREEDY = """
import os
import time
from pathlib import Path

import torch

HERE = Path(__file__).parent


def meet():
    # Wait until a second process trains too. The first to arrive here then asks for more memory than any GPU has.
    (HERE / f"{os.getpid()}.trains").touch()
    deadline = time.monotonic() + 120
    while len([*HERE.glob("*.trains")]) < 2 and time.monotonic() < deadline:
        time.sleep(0.1)
    try:
        (HERE / "has asked").touch(exist_ok=False)
    except FileExistsError:
        return
    torch.empty(1 << 50, device="cuda")


def fit(model, batches, context):
    if context.round == 1 and os.environ.get("MEET"):
        meet()
    optimizer = context.optimizer(model)
    for x, y in batches:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
"""


@pytest.mark.release
def test_two_runs_share_the_gpu_and_one_that_lacks_memory_is_repeated(user_module, tmp_path, monkeypatch, capfd):
    user_module("greedy", GREEDY)
    experiment = custom(training={"fit": "greedy:fit"}, runtime={"backend": "auto", "checkpoint_every": 1})
    alone = [fedgen.run(experiment.replace(experiment={"seed": seed}), tmp_path / str(seed)) for seed in range(2)]

    monkeypatch.setenv("MEET", "1")
    monkeypatch.setattr(concurrency, "cores", lambda: 2)
    study = fedgen.sweep(experiment, seeds=2, out=tmp_path / "study")
    hashes = {json.loads((run.folder / "result.json").read_text())["sha256"] for run in study.runs}
    assert hashes == {run.sha256 for run in alone}
    assert not [event for run in study.runs for event in events(run) if event["event"] == "memory"]
    assert len([*tmp_path.glob("*.trains")]) >= 2
    printed = capfd.readouterr().err
    assert "with a GPU to itself" in printed
    assert "up to 2 at once, folder" in printed


PLUGGABLE = """
#include <stddef.h>
int cudaMalloc(void **, size_t), cudaFree(void *);
void *take(size_t size, int gpu, void *stream) { void *pointer = 0; cudaMalloc(&pointer, size); return pointer; }
void give(void *pointer, size_t size, int gpu, void *stream) { cudaFree(pointer); }
"""

STUDY = """
import sys
import torch
import fedgen
from on_gpus import custom

if sys.argv[1] == "pluggable":
    torch.cuda.memory.change_current_allocator(torch.cuda.memory.CUDAPluggableAllocator("./own.so", "take", "give"))
if __name__ == "__main__":
    experiment = custom(training={"method": "scaffold", "batch_size": 8}, runtime={"backend": "auto"})
    print([run.state for run in fedgen.sweep(experiment, seeds=2, out="study").runs])
"""


@pytest.mark.release
@pytest.mark.parametrize("allocator", ["cudaMallocAsync", "pluggable"])
def test_a_study_with_another_allocator_takes_one_run_at_a_time(allocator, tmp_path, monkeypatch):
    if allocator == "pluggable":
        compile_it = ["gcc", "-shared", "-fPIC", "-x", "c", "-", "-o", "own.so"]
        subprocess.run(compile_it, input=PLUGGABLE, text=True, cwd=tmp_path, check=True)
    else:
        monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", f"backend:{allocator}")
    monkeypatch.setenv("PYTHONPATH", str(HELPERS), prepend=":")
    (tmp_path / "script.py").write_text(STUDY)
    printed = python(tmp_path, "script.py", allocator)
    assert "['completed', 'completed']" in printed
    assert "share a GPU" not in printed


@pytest.mark.ci
@pytest.mark.parametrize(("runs_in_card", "fitting"), [(1, 1), (3.9, 1), (4.1, 2), (7, 3), (100, 4)])
def test_plans_and_contexts_take_under_half_of_the_card(runs_in_card, fitting, monkeypatch):
    with restoring_torch_settings():
        federation = Federation(custom())
        run_bytes = planned_gpu_bytes(federation) + CONTEXT_BYTES
        card = SimpleNamespace(total_memory=runs_in_card * run_bytes)
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: card)
        assert gpu_sharing.count_fitting_runs(federation) == fitting


@pytest.mark.ci
def test_a_shortage_is_reported_before_any_code_can_adapt():
    reports = []
    with on_gpu_shortage(lambda: reports.append("shortage")):
        with suppress(torch.OutOfMemoryError):
            torch.empty(1 << 50, device="cuda")
        assert len(reports) == 1
        with pytest.raises(OutOfMemory), gpu_errors():
            raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")
        assert len(reports) == 2
