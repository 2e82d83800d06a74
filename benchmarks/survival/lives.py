"""Runs in processes of their own, which may be killed, and what must come out of them."""

import json
import os
import shutil
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fedgen import Experiment, resume, run
from fedgen.errors import FedgenError
from fedgen.server.store import file_names
from fedgen.server.store.logs import read_lines

Tables = dict[str, dict[str, Any]]

MODES: dict[str, Tables] = {
    "star": {"federation": {"cohort": 10}, "training": {"steps": 1, "block": 4, "method": "scaffold"}},
    "robust star": {
        "federation": {"cohort": 10},
        "training": {"steps": 1, "block": 4, "wrappers": ["worker_momentum"]},
        "aggregation": {"rule": "median", "f": 2, "norm_limit": 2.0},
        "byzantine": {"attack": "sign_flip", "clients": 4},
    },
    "gossip": {
        "federation": {"mode": "gossip"},
        "training": {"steps": 1, "block": 8, "optimizer": {"name": "sgd", "momentum": 0.5}},
        "gossip": {"seed_agreement": False},
        "faults": {"loss": 0.1, "churn": 0.05, "away": 3},
    },
    "virtual time": {
        "federation": {"mode": "gossip"},
        "training": {"steps": 1, "block": 8, "optimizer": {"name": "sgd", "momentum": 0.5}},
        "gossip": {"clock": "events", "protocol": "push_pull", "seed_agreement": False},
        "virtual_time": {"training_ticks": [1, 3], "delay": [0, 3]},
    },
}


def experiment(mode: str, rounds: int, hidden: int = 32, **runtime: object) -> Experiment:
    tables: Tables = {
        "data": {"clients": 20, "partition": "iid"},
        "model": {"name": "mlp", "hidden": [hidden]},
        **MODES[mode],
        "runtime": {"backend": "serial", "checkpoint_every": 4, **runtime},
        "tracking": {"report": False},
    }
    return Experiment(**{**tables, "federation": {**tables["federation"], "rounds": rounds}})


def warm_up() -> None:
    """Run every mode here once: forked processes then have all modules, and begin in a fraction of the time."""
    for mode in MODES:
        with home() as folder:
            run(experiment(mode, 2), folder / "run")


def child(deed: Callable[[], object], fatal: Callable[[], bool] = lambda: False) -> int:
    """Do something in a forked process and return its exit code: 1 for a run that failed or was stopped.

    fatal: as soon as it says so, the process is killed (kill -9).
    """
    pid = os.fork()
    if not pid:
        code = 2
        try:
            deed()
            code = 0
        except FedgenError, KeyboardInterrupt:
            code = 1
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    while True:
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            code = os.waitstatus_to_exitcode(status)
            if code == 2:
                raise SystemExit("a run ended with a defect")
            return code
        if fatal():
            os.kill(pid, signal.SIGKILL)
        time.sleep(0.0005)


def resume_run(chosen: Experiment, folder: Path) -> None:
    """Begin the run, or continue it."""
    if (folder / file_names.RESOLVED).exists():
        resume(folder)
    else:
        shutil.rmtree(folder, ignore_errors=True)
        run(chosen, folder)


def outcome(folder: Path) -> tuple[object, ...]:
    """What nothing may change; the metrics of single peers are those of the last round only."""
    result = json.loads((folder / file_names.RESULT).read_text())
    varying = dict.fromkeys(("seconds", "worker_seconds", "peers"))
    rounds = [line | varying for line in read_lines(folder / file_names.METRICS)]
    return result["rounds"], result["sha256"], result["client_sha256"], rounds


def undisturbed(chosen: Experiment, folder: Path) -> tuple[object, ...]:
    assert child(lambda: run(chosen, folder)) == 0
    return outcome(folder)


@contextmanager
def home() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


def verdict(same: int, runs: int) -> str:
    return f"{int(same)} of {runs}" + ("" if same == runs else " (DIFFERENT)")
