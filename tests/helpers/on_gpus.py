"""Shared code of tests/gpu: a small task, markers, and processes that see other GPUs than the tests do."""

import json
import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path

import numpy as np
import pytest
import torch
from ray import cloudpickle
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen
from fedgen import registry
from fedgen.data.dataset import Source

needs_two_gpus = pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")
needs_emulator = pytest.mark.skipif("EMULATED_GPUS" not in os.environ, reason="needs the emulator of CUDA")

X = torch.randn(96, 8, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long()


def data(x=X, y=Y):
    first, second, test = map(TensorDataset, x.split(32), y.split(32), strict=True)
    return {"train": {"a": first, "b": second}, "test": test, "validation": 0}


def net():
    return nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))


def train(model, batches, context):
    """The usual loop of a `training.fit` function."""
    optimizer = context.optimizer(model)
    device = next(model.parameters()).device
    for x, y in batches:
        optimizer.zero_grad()
        cross_entropy(model(x.to(device)), y.to(device)).backward()
        optimizer.step()


def custom(device="cuda", **tables):
    """Return two serial rounds of `net` on `data`, with some keys changed."""
    base = {
        "data": data(),
        "model": {"name": net},
        "training": {"device": device, "batch_size": 16},
        "federation": {"rounds": 2, "cohort": 1.0},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    return fedgen.Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


@dataclass(frozen=True, kw_only=True)
class Few(Source):
    """A few hundred samples of a data set."""

    dataset: dict[str, object]
    folder: str = ""

    def load(self, folder):
        parameters = dict(self.dataset)
        whole = registry.build("dataset", parameters.pop("name"), parameters).load(Path(self.folder or folder))
        train, test = (np.random.default_rng(0).permutation(len(y)) for y in (whole.y, whole.test_y))
        train, test = train[:600], test[:200]
        return replace(whole, x=whole.x[train], y=whole.y[train], test_x=whole.test_x[test], test_y=whole.test_y[test])


class GpuLog(fedgen.Observer):
    """Appends the GPU of each round to the file that the variable GPU_LOG names."""

    def round(self, record):
        with open(os.environ["GPU_LOG"], "a") as file:
            print(torch.cuda.get_device_properties(torch.cuda.current_device()).uuid, file=file)


def completed(result):
    assert result.state == "completed", result.message
    return result


class _Counts(fedgen.Observer):
    def __init__(self):
        self.totals = []

    def round(self, record):
        from emulated_kernels import counters

        self.totals.append(counters())


def counts_by_round(experiment, folder):
    """Run an experiment, and return the emulator's counts of every round but the first and the last."""
    counts = _Counts()
    completed(fedgen.run(experiment, folder / "run", observers=[counts], progress=False))
    return [{name: after[name] - before[name] for name in after} for before, after in pairwise(counts.totals[:-1])]


def events(result):
    return [json.loads(line) for line in (result.folder / "events.jsonl").read_text().splitlines()]


def notes(result):
    return [event["reason"] for event in events(result) if event["event"] == "note"]


def seeing(*gpus):
    """Return the variables with which a new process sees only these of the tests' GPUs."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return {"CUDA_VISIBLE_DEVICES": ",".join(visible.split(",")[gpu] if visible else str(gpu) for gpu in gpus)}


def python(folder, *arguments, gpus=(0,)):
    """Run Python in a folder, require success, and return all its output."""
    environment = os.environ | seeing(*gpus)
    ended = subprocess.run(
        [sys.executable, *map(str, arguments)], cwd=folder, env=environment, capture_output=True, text=True, timeout=900
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr


@contextmanager
def process_without_gpu(**variables):
    """Yield call(function, *arguments), which runs a function in one lasting process that sees no GPU."""
    variables |= {**seeing(), "EMULATED_GPUS": "0"}
    with ProcessPoolExecutor(1, get_context("spawn"), _set_variables, (variables,)) as executor:
        yield lambda *call: executor.submit(_call, cloudpickle.dumps(call)).result(timeout=900)


def _set_variables(variables):
    os.environ.update(variables)
    assert not torch.cuda.is_available()


def _call(pickled):
    function, *arguments = cloudpickle.loads(pickled)
    try:
        return function(*arguments)
    except fedgen.FedgenError as error:  # some subclasses cannot be unpickled
        raise fedgen.FedgenError(str(error)) from error
