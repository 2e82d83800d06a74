"""Federated generators when processes are killed: the hash is that of the run that nothing happened to."""

import sys
from pathlib import Path
from typing import Any

import pytest
from killed import killed_run, marked_after

from fedgen import Experiment, Result, resume, run
from fedgen.server.store.logs import read_lines

ROUNDS, KILLED_AFTER = 14, 3
METHODS = {"servergen": {"name": "servergen", "keep": 0.5}, "fedsyn": {"name": "fedsyn", "sync": "generator"}}

DEADLY = """
import os
from dataclasses import dataclass
from pathlib import Path
from fedgen.generative.augmentations.translate import Translate

@dataclass(frozen=True, kw_only=True)
class Deadly(Translate):
    def apply(self, x, u):
        try:
            Path({marker!r}).unlink()
        except FileNotFoundError:
            return super().apply(x, u)
        os.kill(os.getpid(), 9)
"""


def tables(method: str, augment: str = "translate") -> dict[str, dict[str, Any]]:
    """Six clients, one of which lies, with all that a run remembers: optimisers, networks that stay, a jury."""
    return {
        "data": {"clients": 6, "validation": 0.0},
        "model": {
            "name": "gan",
            "networks": {"name": "mlp", "hidden": [8]},
            "latent": 4,
            "augment": [augment],
        },
        "training": {
            "method": METHODS[method],
            "optimizer": {"name": "adam", "lr": 1e-3},
            "keep_optimizer": True,
            "steps": 1,
            "batch_size": 8,
            "block": 2,
        },
        "federation": {"rounds": ROUNDS, "cohort": 4, "evaluate_every": 100_000},
        "aggregation": {"rule": "centred_clipping", "f": 1},
        "byzantine": {"attack": "sign_flip", "clients": 1},
        "runtime": {"backend": "serial", "checkpoint_every": 7},
        "tracking": {"report": False},
    }


def hashes(result: Result) -> tuple[str, str | None]:
    assert result.state in ("completed", "degraded")
    assert result.client_sha256 is not None
    return result.sha256, result.client_sha256


@pytest.mark.release
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.needs("ray")
def test_a_worker_killed_during_a_round_does_not_change_the_generator(method: str, tmp_path: Path) -> None:
    marker = tmp_path / "marker"
    name = f"deadly_{method}"
    (tmp_path / f"{name}.py").write_text(DEADLY.format(marker=str(marker)))
    sys.path.insert(0, str(tmp_path))
    settings = Experiment(**tables(method, f"{name}:Deadly"))
    try:
        expected = hashes(run(settings, tmp_path / "serial"))
        spread = settings.replace(runtime={"backend": "ray", "workers": 2})
        with marked_after(marker, tmp_path / "ray", KILLED_AFTER):
            result = run(spread, tmp_path / "ray", search_path=(str(tmp_path),))
    finally:
        sys.path.remove(str(tmp_path))
    assert hashes(result) == expected
    assert [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "retried"]


@pytest.mark.release
@pytest.mark.parametrize("method", ["fedsyn", "servergen"])
def test_a_killed_driver_resumes_to_the_same_generator(method: str, tmp_path: Path) -> None:
    """kill -9 between two checkpoints, gone on with in this process."""
    folder = tmp_path / "killed"
    rounds = killed_run(tables(method), folder, after=10, more=3)
    resumed = resume(folder)
    whole = Experiment(**tables(method)).replace(federation={"rounds": rounds})
    assert hashes(resumed) == hashes(run(whole, tmp_path / "whole"))
