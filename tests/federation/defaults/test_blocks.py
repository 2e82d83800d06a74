"""How a cohort is cut into blocks: for many cores where that costs little, and the same on every machine."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgen import Experiment, resume, run
from fedgen.federation import Federation
from fedgen.federation.defaults import resolve_auto
from fedgen.federation.defaults.block_size import (
    MAX_OVERHEAD_SHARE,
    OVERHEAD_PER_BLOCK,
    OVERHEAD_PER_WEIGHT,
    PREFERRED_BLOCKS,
    ClientCost,
    block_size,
)
from fedgen.machine.memory import MAX_BLOCK_BYTES, MIN_BLOCK_BYTES
from fedgen.server.experiment_file import load_experiment

WEIGHTS = 225_034


def cut(cohort: int, work: ClientCost, mode: str = "star") -> int:
    """Into how many blocks."""
    chosen = {} if mode == "gossip" else {"cohort": cohort}
    experiment = Experiment(data={"clients": cohort}, federation={"mode": mode, **chosen})
    return ceil(cohort / block_size(experiment, work))


@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_heavy_clients_are_split_into_blocks_for_sixteen_cores(mode: str) -> None:
    """The CNN on MNIST, an epoch of 600 samples."""
    cuts = [cut(cohort, ClientCost(4 * WEIGHTS, 1e10), mode) for cohort in (10, 20, 32, 100)]
    assert cuts[0] == 10
    assert min(cuts[1:]) >= PREFERRED_BLOCKS


def test_light_clients_share_few_blocks() -> None:
    """Networks of the quickstart, which train in lockstep."""
    assert cut(20, ClientCost(4 * 9_610)) == 1
    assert cut(20, ClientCost(4 * 101_770)) == 4


def four(cohort: int, row_bytes: int) -> int:
    """Clients of a block where more than four blocks would cost too much."""
    least, most = MIN_BLOCK_BYTES // row_bytes, MAX_BLOCK_BYTES // row_bytes
    return max(1, min(max(ceil(cohort / 4), least), most, cohort))


@given(st.integers(1, 2_000), st.integers(10, 5_000_000), st.integers(1, 10**12))
@settings(max_examples=100)
def test_more_than_four_blocks_are_used_only_if_the_overhead_is_small(
    cohort: int, weights: int, operations: int
) -> None:
    found = cut(cohort, ClientCost(4 * weights, operations))
    fewest = ceil(cohort / four(cohort, 4 * weights))
    beside = (found - 1) * (OVERHEAD_PER_BLOCK + OVERHEAD_PER_WEIGHT * weights)
    assert found >= fewest
    assert found == fewest or beside <= MAX_OVERHEAD_SHARE * cohort * operations


def test_an_earlier_run_resumes_with_its_own_block_size(
    tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other blocks would change its last bits."""
    experiment = tiny(federation={"rounds": 4, "cohort": 8})
    with monkeypatch.context() as earlier:
        earlier.setattr(resolve_auto, "block_size", lambda experiment, work: 3)
        whole = run(experiment, tmp_path / "whole")
        run(experiment.replace(federation={"rounds": 2}), tmp_path / "begun")
    assert Federation(experiment).experiment.training.block == 8
    was_continued = resume(tmp_path / "begun", rounds=4)
    assert load_experiment(tmp_path / "begun" / "resolved.toml").training.block == 3
    assert was_continued.sha256 == whole.sha256
