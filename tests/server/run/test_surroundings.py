"""A run in what it finds around it: modules, signals, variables and threads of the process that calls it."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from threadpoolctl import threadpool_limits

from fedgen import Experiment, run
from fedgen.errors import FedgenError
from fedgen.machine.process import LIBRARIES, Kernels, prepare_process, restoring_torch_settings
from fedgen.server.pools.pool import WorkLost
from fedgen.server.rounds.metrics.held_out_evaluation import evaluate_server
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.run.result import RunFailed
from fedgen.server.run.runner import MAX_ROUND_RETRIES
from fedgen.server.store.logs import read_lines
from fedgen.tracking.record import RoundRecord

FEDGEN = [sys.executable, "-m", "fedgen.server"]


def small(**tables: Any) -> Experiment:
    return Experiment(
        data={"clients": 20},
        model={"name": "logistic"},
        federation={"rounds": 3, "cohort": 4},
        runtime={"backend": "serial"},
        tracking={"report": False},
    ).replace(**tables)


def flushes() -> bool:
    return bool(np.float32(1e-40) * np.float32(1.0) == 0)


@pytest.mark.ci
def test_a_run_restores_the_settings_of_its_process(tmp_path: Path) -> None:
    threads = torch.get_num_threads()
    try:
        torch.set_num_threads(3)
        torch.set_flush_denormal(False)
        with threadpool_limits(2, user_api="blas") as limits:
            before = [each.num_threads for each in limits._controller.lib_controllers]
            variables, handler = dict(os.environ), signal.getsignal(signal.SIGTERM)
            run(small(), tmp_path / "run")
            with pytest.raises(FedgenError):
                run(small(federation={"rounds": 0}), tmp_path / "refused")
            assert (torch.get_num_threads(), flushes()) == (3, False)
            assert [each.num_threads for each in limits._controller.lib_controllers] == before
            assert (dict(os.environ), signal.getsignal(signal.SIGTERM)) == (variables, handler)
    finally:
        prepare_process(threads)


def precisions() -> object:
    return [library.fp32_precision for library in LIBRARIES], torch.backends.cudnn.benchmark


def modes() -> object:
    """What torch computes with by itself, here and now."""
    deterministic = torch.are_deterministic_algorithms_enabled()
    kept = torch.get_default_dtype(), torch.is_grad_enabled(), torch.is_inference_mode_enabled()
    return *kept, torch.is_autocast_enabled("cpu"), torch.get_default_device(), deterministic, precisions()


@contextmanager
def sets(change: Callable[[], object], back: Callable[[], object]) -> Iterator[None]:
    change()
    try:
        yield
    finally:
        back()


AROUND: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "no gradients": torch.no_grad,
    "inference": torch.inference_mode,
    "autocast": lambda: torch.autocast("cpu", torch.bfloat16),
    "another device": lambda: torch.device("meta"),
    "float64": lambda: sets(
        lambda: torch.set_default_dtype(torch.float64), lambda: torch.set_default_dtype(torch.float32)
    ),
    "a device by default": lambda: sets(
        lambda: torch.set_default_device("meta"), lambda: torch.set_default_device(None)
    ),
    "rounded products": lambda: sets(
        lambda: torch.set_float32_matmul_precision("medium"), lambda: torch.set_float32_matmul_precision("highest")
    ),
    "rounded products, by the new setting": lambda: sets(
        lambda: setattr(LIBRARIES[0], "fp32_precision", "tf32"), Kernels.of("cpu", "float32").set
    ),
    "errors where bits may differ": lambda: sets(
        lambda: torch.use_deterministic_algorithms(True), lambda: torch.use_deterministic_algorithms(False)
    ),
}


@pytest.mark.ci
@pytest.mark.skipif(Kernels.present().stored_precisions is None, reason="this torch does not tell what is inherited")
def test_precisions_still_inherit_after_a_run(tmp_path: Path) -> None:
    with restoring_torch_settings():
        for library in LIBRARIES:
            library.fp32_precision = "none"
        run(small(), tmp_path / "run")
        torch.backends.fp32_precision = "tf32"
        assert {library.fp32_precision for library in LIBRARIES} == {"tf32"}


@pytest.mark.ci
@pytest.mark.parametrize("around", AROUND)
def test_the_callers_torch_settings_do_not_change_the_hash(around: str, tmp_path: Path) -> None:
    expected = run(small(), tmp_path / "plain")
    with AROUND[around]():
        before = modes()
        assert run(small(), tmp_path / "run").sha256 == expected.sha256
        assert modes() == before


def test_blas_threads_are_restored_by_the_last_of_two_overlapping_runs() -> None:
    with threadpool_limits(2, user_api="blas") as limits:
        libraries = limits._controller.lib_controllers
        first, second = restoring_torch_settings(), restoring_torch_settings()
        before = [each.num_threads for each in libraries]
        first.__enter__()
        prepare_process(1)
        during = [each.num_threads for each in libraries]
        second.__enter__()
        first.__exit__(None, None, None)
        assert [each.num_threads for each in libraries] == during
        second.__exit__(None, None, None)
        assert [each.num_threads for each in libraries] == before
    prepare_process(1)


MEMORY = """
import gc, sys, weakref

from fedgen import Experiment, run
from fedgen.federation import Federation

begun = []
plain = Federation.__init__
Federation.__init__ = lambda self, *options: (begun.append(weakref.ref(self)), plain(self, *options))[1]
gc.collect()
gc.disable()
run(Experiment(data={"clients": 20}, federation={"rounds": 1}, tracking={"report": False}), sys.argv[1])
assert begun
assert not any(federation() for federation in begun)
"""


@pytest.mark.release
def test_the_first_run_of_a_process_frees_its_memory(tmp_path: Path) -> None:
    """At once: on a GPU, the next run needs it before Python collects garbage."""
    done = subprocess.run([sys.executable, "-c", MEMORY, str(tmp_path / "run")], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


SCRIPT = """
import asyncio, os, signal, sys
import ray, torch

before = dict(os.environ), torch.get_num_threads(), signal.getsignal(signal.SIGTERM)

from fedgen import Experiment, run

async def notebook():
    experiment = Experiment(
        data={"clients": 20}, model={"name": "logistic"}, federation={"rounds": 3, "cohort": 4},
        runtime={"workers": 1, "address": "local"}, tracking={"report": False},
    )
    return run(experiment, sys.argv[1])

result = asyncio.run(notebook())
assert result.state == "completed"
assert (dict(os.environ), torch.get_num_threads(), signal.getsignal(signal.SIGTERM)) == before
assert not ray.is_initialized()
print(result.sha256)
"""


@pytest.mark.release
def test_an_earlier_ray_import_and_foreign_ray_variables_do_not_change_the_hash(tmp_path: Path) -> None:
    """As in a notebook: an event loop runs.  Addresses and tokens that others have set are of other clusters."""
    others = {"RAY_AUTH_MODE": "disabled", "RAY_AUTH_TOKEN": "of-another-cluster", "RAY_ADDRESS": "127.0.0.1:9"}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, str(tmp_path / "run")],
        env={**os.environ, **others},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.split()[-1] == run(small(), tmp_path / "serial").sha256


@pytest.mark.release
def test_sigterm_while_ray_starts_ends_the_run_as_documented(tmp_path: Path) -> None:
    file, folder = tmp_path / "experiment.toml", tmp_path / "run"
    file.write_text('[data]\nclients = 20\n[model]\nname = "logistic"\n[tracking]\nreport = false\n')
    process = subprocess.Popen(
        [*FEDGEN, "run", str(file), "--out", str(folder), "--set", "runtime.backend=ray"],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    while "starting" not in process.stdout.readline():
        assert process.poll() is None
    time.sleep(1.0)  # Ray takes longer
    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=60)
    assert process.returncode == 130
    assert "stopped after 0 rounds" in output
    assert '"state": "stopped"' in (folder / "result.json").read_text()


SLOW_DATA = """
import time
from dataclasses import dataclass

@dataclass(frozen=True)
class Slow:
    def load(self, folder):
        print("loading", flush=True)
        time.sleep(3600)
"""


@pytest.mark.release
def test_sigterm_while_data_load_ends_the_command(tmp_path: Path) -> None:
    (tmp_path / "slow_data.py").write_text(SLOW_DATA)
    (tmp_path / "experiment.toml").write_text('[data]\ndataset = "slow_data:Slow"\n')
    process = subprocess.Popen(
        [*FEDGEN, "run", str(tmp_path / "experiment.toml"), "--out", str(tmp_path / "run")],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert process.stdout is not None
    assert "loading" in process.stdout.readline()
    process.send_signal(signal.SIGTERM)
    _, errors = process.communicate(timeout=60)
    assert (process.returncode, errors) == (130, "fedgen: stopped\n")
    assert not (tmp_path / "run").exists()


def losing(times: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some rounds lose their work when they have almost ended."""
    whole, left = StarLoop.run_round, [times]

    def run_or_lose_round(self: StarLoop, session: Any, evaluate: bool) -> RoundRecord:
        if session.run_state.round == 1 and left[0]:
            left[0] -= 1
            session.journal.event("rejected", 1, client=0, reason="of a try that does not count")
            evaluate_server(session, session.run_state.state)
            raise WorkLost("what a worker had computed was lost with its machine")
        return whole(self, session, evaluate)

    monkeypatch.setattr(StarLoop, "run_round", run_or_lose_round)


@pytest.mark.ci
def test_a_round_whose_work_is_lost_is_run_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = run(small(), tmp_path / "whole")
    losing(MAX_ROUND_RETRIES, monkeypatch)
    result = run(small(), tmp_path / "run")
    assert (result.state, result.sha256) == ("completed", expected.sha256)
    events = read_lines(tmp_path / "run" / "events.jsonl")
    reasons = [event["reason"] for event in events if event["event"] == "retried"]
    assert ["round 1 is re-run" in each for each in reasons] == [True] * MAX_ROUND_RETRIES
    assert not any(event.get("reason") == "of a try that does not count" for event in events)
    losing(MAX_ROUND_RETRIES + 1, monkeypatch)
    with pytest.raises(RunFailed, match=r"lost.*`fedgen resume "):
        run(small(), tmp_path / "failed")
