"""These tests need the CUDA build of torch and a real or emulated GPU. `make gputest` runs them."""

import gc
import os
from collections import Counter
from pathlib import Path

import pytest
import torch
from needs import NEEDS_CUDA

collect_ignore_glob = ["emulator"]

if torch.cuda.is_available():  # as fedgen does; torch reads it once, so memory would depend on the first test
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")


def pytest_make_collect_report(collector):
    """Without CUDA, skip the files without importing them: some need it for their parameters."""
    if torch.cuda.is_available() or not isinstance(collector, pytest.Module):
        return None
    if type(collector) is not pytest.Module:  # the file's doctests
        return pytest.CollectReport(collector.nodeid, "passed", None, [])
    return pytest.CollectReport(collector.nodeid, "skipped", (str(Path(__file__).parent), None, NEEDS_CUDA), [])


def pytest_collectstart(collector):
    if collector.path == Path(__file__).parent:
        collector.add_marker(pytest.mark.needs("gpu"))
        collector.add_marker("ci")


@pytest.fixture(autouse=True)
def without_pending_notes():
    """A test that trains without a run leaves its notes, which the next run would show."""
    from fedgen.machine.gpu_notes import take_gpu_notes

    yield
    take_gpu_notes()


@pytest.fixture
def one_gpu(monkeypatch):
    """Let fedgen find one GPU, in this process and in those that it starts."""
    from on_gpus import seeing

    torch.cuda.init()  # which reads the variable only once
    for name, value in seeing(0).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)


@pytest.fixture
def empty_gpu():
    """Free what earlier tests have left on the GPU, and return the bytes that remain allocated."""
    torch.cuda.init()
    gc.collect()
    torch._C._cuda_clearCublasWorkspaces()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    return torch.cuda.memory_allocated()


@pytest.fixture
def limit_gpu(empty_gpu):
    """limit_gpu(megabytes) leaves this process that much free memory on the GPU."""
    total = torch.cuda.get_device_properties(0).total_memory
    held = torch.cuda.memory_reserved()
    yield lambda megabytes: torch.cuda.set_per_process_memory_fraction((held + megabytes * 2**20) / total)
    torch.cuda.set_per_process_memory_fraction(1.0)


@pytest.fixture
def passes(monkeypatch):
    """Count the GPU's training passes that are "ordinary" or "replayed", and the graphs that are "recorded"."""
    from fedgen.training.graphs.step_graphs import StepGraphs

    counts = Counter()

    def count_calls(name, **changes):
        method = getattr(StepGraphs, name)
        monkeypatch.setattr(
            StepGraphs, name, lambda *given, **named: (counts.update(changes), method(*given, **named))[1]
        )

    count_calls("run", replayed=1)
    count_calls("_run_python", replayed=-1, ordinary=1)
    count_calls("_record", recorded=1)
    return counts
