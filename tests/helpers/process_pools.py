"""Experiments, tasks and fixtures for tests of the process pool."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.server.pools import forks
from fedgen.server.pools.local.process_pool import ProcessPool
from fedgen.server.pools.pool import Interrupt


@pytest.fixture
def copying(monkeypatch: pytest.MonkeyPatch) -> None:
    """Threads of the test runner compute nothing, either."""
    monkeypatch.setattr(forks, "QUIET", (*forks.QUIET, "execnet", "pytest", "hypothesis", "_pytest"))


def experiment(**tables: Any) -> Experiment:
    return Experiment(
        data={"clients": 12},
        training={"steps": 2, "block": 2},
        federation={"rounds": 5, "cohort": 8},
        runtime={"backend": "processes", "workers": 2},
        tracking={"report": False},
    ).replace(**tables)


@contextmanager
def pool_of(workers: int, chosen: Experiment, **more: Any) -> Iterator[tuple[ProcessPool, list[str]]]:
    """(a pool, what was told of it as "event: reason")."""
    told: list[str] = []
    pool = ProcessPool(
        Federation(chosen),
        lambda: workers,
        Interrupt(),
        (),
        lambda event, why, **details: told.append(f"{event}: {why}"),
        **more,
    )
    try:
        yield pool, told
    finally:
        pool.close()


def busy(federation: Federation, file: str, number: int) -> None:
    Path(file).write_text(str(os.getpid()))
    time.sleep(1_000)
